"""constraints.txt pins everything that `./run` installs. `./run lock` updates it."""

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.environment import CONSTRAINTS, PYPROJECT, ROOT, requirements


def test_every_dependency_has_an_exact_version_that_it_accepts():
    text = (ROOT / CONSTRAINTS).read_text()
    assert "://" not in text
    pinned = {}
    for pin in (Requirement(line) for line in text.splitlines() if not line.startswith("#")):
        (exact,) = pin.specifier
        assert exact.operator == "=="
        if pin.marker is None or pin.marker.evaluate():
            pinned[pin.name] = exact.version
    declared = [
        *requirements(PYPROJECT["project"]["optional-dependencies"]),
        *PYPROJECT["build-system"]["requires"],
    ]
    for one in map(Requirement, declared):
        version = pinned.get(canonicalize_name(one.name))
        assert version is not None, f"{one} is not pinned: run ./run lock"
        assert version in one.specifier, f"{one} is pinned to {version}: run ./run lock"
