"""Tests of features that only one client or tool has."""
