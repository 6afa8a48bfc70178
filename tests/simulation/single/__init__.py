"""Crashes a single broker or one range log at every step of an operation."""
