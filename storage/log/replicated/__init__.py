"""The log of a range that is also the log of a Raft group."""
