"""Transactions on a cluster, where the coordinator and the range leaders may be different nodes."""
