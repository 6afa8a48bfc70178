"""`./run demo --queue`: eight workers share one partition, and process each flight exactly once despite kills."""
