"""Transactions: the metadata store, the coordinator and the participants.

This package depends on `storage` and `wire`. Its state machines are plain classes, and only the store does I/O.
"""
