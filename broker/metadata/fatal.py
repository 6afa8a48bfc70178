"""The error that stops a node."""


class Fatal(Exception):
    """The node cannot continue in its cluster, for example because its files are missing."""


class Removed(Fatal):
    """The node was removed from its cluster. It exits with status 0, so that a supervisor does not restart it."""
