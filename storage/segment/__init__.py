"""One segment file: its format, index, checkpoint and sidecar files."""
