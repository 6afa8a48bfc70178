"""Watches a node for problems, and reports its state. See docs/operations/monitoring.md."""
