"""Decodes Avro and Protobuf records whose schemas are in a Confluent-compatible schema registry."""
