"""The ranges of this node as participants of transactions, and the routing of the commit protocol's messages."""
