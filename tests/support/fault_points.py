"""Named fault points: the private functions of the product that tests replace to plant a fault.

A comment directly above a function declares it as a fault point:

    # fault point: raft.leader-match-index
    def _own_match(self) -> int:

A test then uses `patch.object(*fault_point("raft.leader-match-index"), replacement)`. The function can be renamed or
moved without changing a test, and the comment warns that a test depends on its signature. Like the failpoints of etcd's
gofail, the comments cost nothing at run time.
"""

import ast
import functools
import importlib
import re
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("broker", "raftish", "storage", "txn", "wire")
_DECLARATION = re.compile(r"^ *# fault point: (\S+)$", re.MULTILINE)


class FaultPoint(NamedTuple):
    """The first two arguments of `unittest.mock.patch.object`."""

    owner: Any
    attribute: str

    @property
    def function(self) -> Any:
        """The function that is installed now. Read it before patching to wrap the real one."""
        return getattr(self.owner, self.attribute)


@functools.cache
def declarations() -> dict[str, tuple[Path, int]]:
    """Return the file and the line number of each fault point's comment, by name."""
    found: dict[str, tuple[Path, int]] = {}
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            for match in _DECLARATION.finditer(source):
                if match[1] in found:
                    raise ValueError(f"the fault point {match[1]!r} is declared twice")
                found[match[1]] = (path, source.count("\n", 0, match.start()) + 1)
    return found


@functools.cache
def fault_point(name: str) -> FaultPoint:
    """Find a fault point. Raises LookupError unless its comment is directly above a function or a method."""
    if name not in declarations():
        raise LookupError(f"no function has the comment '# fault point: {name}'")
    path, line = declarations()[name]
    module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    tree = ast.parse(path.read_text())
    for scope in (tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))):
        for node in scope.body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                first = node.decorator_list[0] if node.decorator_list else node
                if first.lineno == line + 1:
                    owner = getattr(module, scope.name) if isinstance(scope, ast.ClassDef) else module
                    return FaultPoint(owner, node.name)
    raise LookupError(f"{path}:{line}: the fault point {name!r} is not directly above a function")
