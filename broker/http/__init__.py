"""The admin listener: health checks, Prometheus metrics, the JSON admin API and the web console.

Only `listener` and `context` are imported when a broker starts. aiohttp and the other modules load with the first
HTTP connection. See docs/operations/monitoring.md and docs/operations/console.md.
"""
