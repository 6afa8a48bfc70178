"""The replica manager: the ranges that this node stores, and their background work."""
