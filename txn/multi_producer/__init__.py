"""Multi-producer transactions: the transactions of many producers commit as one."""
