"""An operator's procedures on a cluster of real processes."""
