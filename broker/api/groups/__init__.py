"""Handlers of the consumer group and offset APIs."""
