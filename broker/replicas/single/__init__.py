"""Topics, retention, compaction and splits of a single broker, which does not use Raft."""
