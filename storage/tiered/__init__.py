"""Tiered storage: the bucket format and the blocking code that reads and writes it.

Nothing here knows about brokers or event loops. See docs/internals/tiered-storage.md.
"""
