"""Support for programs that start brokers on the local machine."""
