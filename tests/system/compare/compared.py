"""Compares two transcripts field by field."""

from collections.abc import Iterator
from typing import NamedTuple

from tests.system.compare.normalise import Normaliser
from tests.system.compare.plain import Plain
from tests.system.compare.side import Side, Step

MISSING = "<missing>"
KEYS = (
    ("name",),
    ("topic",),
    ("topic_name",),
    ("topic_id",),
    ("resource_type", "resource_name"),
    ("api_key",),
    ("group_id",),
    ("transactional_id",),
    ("key",),
    ("member_id",),
    ("partition_index",),
    ("partition",),
    ("index",),
    ("producer_id",),
)
"""Fields that identify a list element. The order of such elements is not compared, because both servers build them
from maps and clients look them up by name.
"""


class Found(NamedTuple):
    """One differing value. `path` lists the fields that lead to it, with list element keys in brackets."""

    case: str
    step: int
    api: str
    version: int
    path: str
    kafka: Plain
    sealog: Plain
    on_cluster: bool = False

    def __str__(self) -> str:
        name = "sealog on three nodes" if self.on_cluster else "sealog"
        where = f"step {self.step}, {self.api} v{self.version} {self.path}"
        return f"{where}: Apache Kafka {self.kafka!r}, {name} {self.sealog!r}"


def differing(kafka: Side, sealog: Side) -> Iterator[Found]:
    """Find all differences between two transcripts of a case."""
    theirs, ours = Normaliser(kafka), Normaliser(sealog)
    for number in range(max(len(kafka.steps), len(sealog.steps))):
        one = kafka.steps[number] if number < len(kafka.steps) else None
        other = sealog.steps[number] if number < len(sealog.steps) else None
        if one is None or other is None or (one.api, one.version) != (other.api, other.version):
            step = one or other
            assert step is not None
            yield Found(kafka.case, number, step.api, step.version, "", str(one), str(other))
            return
        pairs = (
            ("request", theirs.request(one), ours.request(other)),
            ("", theirs.answer(one), ours.answer(other)),
        )
        for path, their, our in pairs:
            yield from _unlike(kafka.case, number, one, path, their, our)


def _unlike(case: str, number: int, step: Step, path: str, kafka: Plain, sealog: Plain) -> Iterator[Found]:
    if isinstance(kafka, dict) and isinstance(sealog, dict):
        left, right = kafka, sealog
        names = [(name, f"{path}.{name}" if path else name) for name in dict.fromkeys([*left, *right])]
    elif isinstance(kafka, list) and isinstance(sealog, list):
        left, right = _keyed(kafka, sealog)
        names = [(name, f"{path}[{name}]") for name in dict.fromkeys([*left, *right])]
    else:
        if kafka != sealog or type(kafka) is not type(sealog):
            yield Found(case, number, step.api, step.version, path, kafka, sealog)
        return
    for name, at in names:
        yield from _unlike(case, number, step, at, left.get(name, MISSING), right.get(name, MISSING))


def _keyed(kafka: list[Plain], sealog: list[Plain]) -> tuple[dict[str, Plain], dict[str, Plain]]:
    """Key list elements by their identifying field, or by index if they have none."""
    for names in KEYS:
        every = [*kafka, *sealog]
        if not every or not all(isinstance(each, dict) and set(names) <= set(each) for each in every):
            continue
        keyed = tuple(
            {" ".join(str(one[name]) for name in names): one for one in part} for part in (kafka, sealog)
        )
        if len(keyed[0]) == len(kafka) and len(keyed[1]) == len(sealog):
            return keyed[0], keyed[1]
    return (
        {str(number): each for number, each in enumerate(kafka)},
        {str(number): each for number, each in enumerate(sealog)},
    )
