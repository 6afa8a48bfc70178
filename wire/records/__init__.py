"""Kafka record batches (magic 2): headers, records and compression."""
