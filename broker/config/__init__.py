"""The configuration file, dynamic broker settings and topic settings."""
