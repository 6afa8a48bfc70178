"""Messages of sealog's own APIs, which Kafka does not have."""
