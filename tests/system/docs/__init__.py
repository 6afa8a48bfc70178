"""The examples in the documentation, run against a real broker."""
