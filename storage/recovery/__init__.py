"""Opens logs after a restart, and checks files without changing them."""
