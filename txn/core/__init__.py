"""What single-producer and multi-producer transactions share: producer identity, offsets and the commit protocol."""
