"""What the metadata leader decides: placement, splits, merges and membership."""
