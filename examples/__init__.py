"""Runnable examples: the flights demo and the Spark pipeline."""
