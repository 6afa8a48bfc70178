"""The APIs of share groups (KIP-932). See docs/internals/queues.md."""
