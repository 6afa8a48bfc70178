"""A Kafka client that sends exactly what a test tells it to."""
