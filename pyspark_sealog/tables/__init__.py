"""Keeps a topic as a Delta Lake or Apache Iceberg table. See docs/guides/tables.md."""
