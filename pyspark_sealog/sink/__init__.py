"""Exactly-once batch and streaming writers, built on multi-producer transactions."""
