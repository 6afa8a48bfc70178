"""The records of share groups (KIP-932): their delivery, acknowledgement and dead letters.

The group's coordinator shard has all state, and the partition leaders read the records. See docs/internals/queues.md.
"""
