"""Tests of real processes. Many of them run a module of this package in a child process."""

import importlib
import sys

# The message schemas import hypothesis if it is installed, which would take half a second in each child process.
if "hypothesis" not in sys.modules:
    sys.modules["hypothesis"] = None
    importlib.import_module("kio.static.primitive")
    del sys.modules["hypothesis"]
