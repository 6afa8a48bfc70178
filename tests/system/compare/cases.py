"""The registry of comparison cases. A case is a function that talks to one server and is run against each."""

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import NamedTuple, TypeVar

from tests.system.compare.side import Side
from wire.apis import APIS

T = TypeVar("T")
Body = Callable[[Side, int], None]


class Case(NamedTuple):
    name: str
    version: int
    run: Body
    always: bool = False
    """Whether `sample` keeps every version."""

    @property
    def id(self) -> str:
        return f"{self.name}-v{self.version}"


CASES: list[Case] = []

_BY_NAME = {api.module: api for api in APIS.values()}


KAFKA_HIGHEST = {"init_producer_id": 5}
"""The highest version in Apache Kafka 4.4.0, for APIs where sealog supports a version that Kafka has not released."""


def served(api: str) -> range:
    """Return the versions of an API that both servers support."""
    spec = _BY_NAME[api]
    return range(spec.min_served, KAFKA_HIGHEST.get(api, spec.max_version) + 1)


def some(api: str) -> list[int]:
    """Return the lowest, the middle and the highest version that both servers support."""
    return sorted(_spread(served(api)))


def sample(cases: Iterable[Case]) -> list[Case]:
    """Keep the lowest, the middle and the highest version of each case."""
    kept = []
    for _, group in groupby(cases, lambda case: case.run):
        versions = list(group)
        kept += versions if versions[0].always else _spread(versions)
    return kept


def _spread(items: Sequence[T]) -> list[T]:
    return [items[index] for index in sorted({0, len(items) // 2, len(items) - 1})]


def case(versions: Iterable[int] = (0,), *, always: bool = False) -> Callable[[Body], Body]:
    """Register the decorated function once per version. It receives the version as an argument.

    Set `always` if a listed difference occurs only in a version that `sample` would leave out.
    """

    def register(run: Body) -> Body:
        CASES.extend(Case(run.__name__, version, run, always) for version in versions)
        return run

    return register
