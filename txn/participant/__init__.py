"""What partitions and consumer groups track for transactions: the LSO, aborted ranges and pending offsets."""
