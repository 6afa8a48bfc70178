"""Explains the failure if a module of the user's job has the name of a package that the connector imports."""

from __future__ import annotations

from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Final

from pyspark_sealog.errors import SealogError

_SUBPACKAGES: Final = {"wire": ("codec", "records"), "storage": ("segment", "tiered")}
"""By these, sealog's packages are recognized without running the user's code."""


def require_own(*packages: str) -> None:
    """Raise SealogError if importing one of these packages would load something else."""
    for name in packages:
        spec = find_spec(name)
        if spec is None:
            continue  # The import reports that.
        folders = list(spec.submodule_search_locations or ())
        if not all(PathFinder.find_spec(part, folders) for part in _SUBPACKAGES[name]):
            raise SealogError(
                f"{spec.origin or folders[0]} hides sealog's package `{name}`, which the Spark connector needs. "
                "Rename it, or move it into a package of your own"
            )
