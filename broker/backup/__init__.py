"""Backups, and the nodes' part in a restore. See docs/internals/snapshots-and-backups.md."""
