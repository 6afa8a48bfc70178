"""Runs many Raft groups on one node."""
