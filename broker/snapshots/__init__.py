"""Snapshots of topics that hold whole transactions. See docs/internals/snapshots-and-backups.md."""
