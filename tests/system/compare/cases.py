"""The registry of comparison cases. A case is a function that talks to one server and is run against each."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from tests.system.compare.side import Side
from wire.apis import APIS

Body = Callable[[Side, int], None]


class Case(NamedTuple):
    name: str
    version: int
    run: Body

    @property
    def id(self) -> str:
        return f"{self.name}-v{self.version}"


CASES: list[Case] = []

_BY_NAME = {api.module: api for api in APIS.values()}


KAFKA_HIGHEST = {"init_producer_id": 5}
"""The highest version in Apache Kafka 4.3.1, for APIs where sealog supports a version that Kafka has not released."""


def served(api: str) -> range:
    """Return the versions of an API that both servers support."""
    spec = _BY_NAME[api]
    return range(spec.min_served, KAFKA_HIGHEST.get(api, spec.max_version) + 1)


def some(api: str) -> list[int]:
    """Return the lowest, the middle and the highest version that both servers support."""
    versions = served(api)
    return sorted({versions[0], versions[len(versions) // 2], versions[-1]})


def case(versions: Iterable[int] = (0,)) -> Callable[[Body], Body]:
    """Register the decorated function once per version. It receives the version as an argument."""

    def register(run: Body) -> Body:
        CASES.extend(Case(run.__name__, version, run) for version in versions)
        return run

    return register
