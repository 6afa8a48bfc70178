"""What a node tells its operator: request counters, problems, readiness and the log format.

`monitor.Monitor` reads the engine only through `probe.Probe`. See docs/operations/monitoring.md.
"""
