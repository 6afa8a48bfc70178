"""The broker's side of tiered storage.

See docs/internals/tiered-storage.md, "In the broker".
"""
