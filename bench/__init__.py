"""Benchmarks. All published performance numbers come from this package, each with the command that reproduces it."""
