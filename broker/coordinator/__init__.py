"""Coordinator shards: each coordinates the transactional ids, sinks and consumer groups that belong to it."""
