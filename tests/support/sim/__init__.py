"""A simulated disk, event loop and node, and minimal clients for them."""
