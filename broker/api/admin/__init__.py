"""Handlers of the administrative APIs: topics, settings, ranges and cluster membership."""
