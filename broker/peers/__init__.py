"""The typed messages that nodes send to each other. See docs/internals/peer-protocol.md."""
