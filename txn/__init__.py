"""Transactions: the metadata store, the coordinator, per-partition transaction state and pending offsets.

This package depends on `storage` and `wire`. Its state machines are plain classes, and only the store does I/O.
"""
