"""Tools that work on the data directory of a stopped node: `check` and `recover-unsafe`."""
