"""The metadata store's in-memory state, indexes and watches. No I/O."""
