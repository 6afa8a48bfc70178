"""Every planted fault still fits the product code. This finds a stale one without running a simulation."""

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.simulation.detection import Mutant
from tests.simulation.engine import mutants as engine_mutants
from tests.simulation.model.planted import PLANTED
from tests.simulation.raft import range_mutants
from tests.support.fault_points import PACKAGES, ROOT, declarations, fault_point

PATCH_MODULES = (
    *sorted(ROOT.glob("tests/simulation/cluster/mutants/*_mutants.py")),
    ROOT / "tests/simulation/raft/mutants.py",
    ROOT / "tests/simulation/raft/metadata_mutants.py",
)
"""Each public function of these modules returns a context manager that plants a fault."""


def planted_faults() -> Iterator[tuple[str, Mutant]]:
    for path in PATCH_MODULES:
        module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        for name, function in inspect.getmembers(module, inspect.isfunction):
            if function.__module__ == module.__name__ and not name.startswith("_"):
                yield f"{path.stem}.{name}", function
    yield from ((name, partial(engine_mutants.planted, name)) for name in engine_mutants.MUTANTS)
    yield from ((one.name, partial(range_mutants.planted, one)) for one in range_mutants.MUTANTS)
    yield from ((one.what, one.planted) for one in PLANTED)


FAULTS = dict(planted_faults())


@pytest.mark.parametrize("plant", FAULTS.values(), ids=FAULTS)
def test_fault_can_be_planted(plant: Mutant) -> None:
    with plant():
        pass


def test_fault_points_that_tests_use_are_exactly_the_declared_ones() -> None:
    used = {
        name
        for path in (ROOT / "tests").rglob("*.py")
        for name in re.findall(r'fault_point\(\s*"([^"]+)"', path.read_text())
    }
    assert used == set(declarations())
    for name in used:
        assert callable(fault_point(name).function), name


def test_private_attributes_that_replacements_use_exist_in_the_product() -> None:
    product = {
        word
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for word in re.findall(r"\b_\w+", path.read_text())
    }
    for path in (*PATCH_MODULES, Path(engine_mutants.__file__)):
        used = {
            node.attr
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Attribute) and re.match(r"_[^_]", node.attr)
        }
        assert not used - product, f"{path.name} uses attributes that the product no longer has"
