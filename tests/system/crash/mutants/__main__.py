"""Applies the mutant named by the first argument, and runs the broker with the remaining arguments."""

import sys

from broker.cli.main import main
from tests.system.crash.mutants import MUTANTS

if __name__ == "__main__":
    MUTANTS[sys.argv.pop(1)]()
    main(prog_name="sealog-mutant")
