"""The log of a range: a chain of segments that several partitions share."""
