"""Handlers of the APIs that describe and change settings."""
