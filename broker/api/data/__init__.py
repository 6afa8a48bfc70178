"""Handlers that write and read records: Produce, Fetch, ListOffsets and Metadata."""
