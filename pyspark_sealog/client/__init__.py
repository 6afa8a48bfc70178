"""A small blocking Kafka client that encodes and decodes records as Arrow columns."""
