"""Administrative operations on a whole cluster, shared by the HTTP API and the `sealog` command.

This package is a client. It reaches nodes only through the Kafka protocol and sealog's admin APIs, so it works from
any node or from outside, and the broker applies its authorization and audit to every operation.

Each operation is a coroutine that takes a `routing.Client` and returns msgspec structs, which encode to JSON.
Operations raise `KafkaError` when the cluster refuses, and `Unavailable` when it cannot be reached.
"""
