"""The metadata store's in-memory state and watches. No I/O."""
