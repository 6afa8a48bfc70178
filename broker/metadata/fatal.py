"""What ends a node."""


class Fatal(Exception):
    """This node's disk has failed it: it cannot go on as a part of the cluster."""
