"""`python -m broker` is the `sealog` command."""

from broker.cli.main import main

main(prog_name="sealog")
