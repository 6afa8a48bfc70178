"""Builds a node from its parts, and starts and stops it."""
