"""One handler per Kafka API. `broker.api.handlers` maps API keys to handlers."""
