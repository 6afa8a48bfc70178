"""Apache Kafka, its tools and other Java programs that tests run."""
