"""Listeners, client connections and request forwarding."""
