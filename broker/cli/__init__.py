"""The `sealog` command."""
