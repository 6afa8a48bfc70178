"""The cluster metadata as every node sees it."""
