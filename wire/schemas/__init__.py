"""Records in Confluent's wire format, whose schemas are in a schema registry.

The console, the CLI and the Spark connector share this package. The modules `avro` and `protobuf` need the extra
`sealog[schemas]`; the others need only the standard library.
"""
