"""Topic settings, placement and admin APIs on one simulated broker and on three."""
