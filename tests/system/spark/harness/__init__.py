"""Drivers, fault injection and fixtures for the Spark tests."""
