"""The error that stops a node."""


class Fatal(Exception):
    """The node cannot continue in its cluster, for example because its files are missing or it was removed."""
