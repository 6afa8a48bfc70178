"""The broker's side of tiered storage, shared by a single broker and a cluster node.

See docs/internals/tiered-storage.md, "In the broker".
"""
