"""What single-producer and multi-producer transactions share: producer identity and the commit protocol."""
