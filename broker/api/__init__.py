"""One handler per Kafka API. `broker.api.table` lists them with the permissions that they require."""
