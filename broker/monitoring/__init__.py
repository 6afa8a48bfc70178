"""Request counters, the list of problems and the log format. See docs/operations/monitoring.md."""
