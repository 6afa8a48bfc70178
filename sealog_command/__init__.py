"""The entry point of the `sealog` command, which the modules of a user's project cannot shadow.

sealog's packages have common names, such as `storage` and `broker`. With `PYTHONPATH=. sealog serve`, Python would look
for them, and for sealog's dependencies, in the user's project first. This package has a name of its own, and imports
only what the interpreter has already loaded.
"""

import os
import sys


def main() -> None:
    """Search PYTHONPATH last, take sealog's packages from beside this one, and run the command."""
    home = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    variable = os.environ.get("PYTHONPATH")
    users = {os.path.abspath(entry) for entry in variable.split(os.pathsep)} if variable else set()
    sys.path.sort(key=lambda entry: entry in users and entry != home)
    if home not in sys.path:
        sys.path.insert(0, home)  # An editable installation is otherwise searched after the whole path.
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)  # for worker processes

    from broker.cli.main import main as command

    command()
