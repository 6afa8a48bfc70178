"""The disk and scheduler interfaces, their real implementations, and group commit."""
