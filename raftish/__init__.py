"""Raft for many replicated logs on few nodes.

    core     the Raft state machine; it does no I/O and has no clock or randomness of its own
    host     runs many Raft groups on one node and batches their writes and messages
    net      the transport between nodes, typed messages and RPC
    tasks    a deterministic coroutine runner

The package imports nothing from the rest of sealog. The application passes in logs, storage and the scheduler.
"""
