"""Finds damaged, stale and wiped replicas, and rebuilds them from their peers."""
