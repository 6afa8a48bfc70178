"""Connects ranges and the metadata store to Raft: logs, hard state and snapshot transfer."""
