"""Transactions whose ranges are led by other nodes than the coordinator's."""
