"""Splits, merges and seals on the simulated cluster."""
