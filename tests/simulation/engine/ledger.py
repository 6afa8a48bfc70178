"""A list-append workload in the style of Jepsen's Elle. Each list belongs to one transactional id."""

from __future__ import annotations

from tests.simulation.actors.readers import read_once
from tests.simulation.actors.transactions import Failed, Instance, Transactor
from tests.simulation.engine.network import Gone
from tests.simulation.history import ListRead

KEYS = 3


class Ledger(Transactor):
    """Reads and appends to lists in partitions that it owns, so its transactions must be serializable.

    An instance reads only after it has fenced its predecessors, so they can commit nothing more.
    """

    count = 0

    async def body(self, instance: Instance, number: int) -> None:
        topic, partitions = self.options["topic"], self.options["partitions"]
        lists = await self._read(instance, topic, partitions)
        keys = self.random.sample(range(KEYS), self.random.choice((1, 2)))
        for at in keys:
            # Both partitions hold a list per key number; a transaction may append to several, in several requests.
            for partition in self.random.sample(partitions, self.random.choice((1, len(partitions)))):
                key = f"{self.name}/{partition}/{at}"
                self.note(ListRead(instance.history_name, number, key, tuple(lists.get(key, ()))))
                values = []
                for _ in range(self.random.choice((1, 1, 2))):
                    self.count += 1
                    values.append((key, f"{key}#{self.count}"))
                await instance.write(number, topic, {partition: values})
                self.maybe_replaced()

    async def _read(self, instance: Instance, topic: str, partitions: list[int]) -> dict[str, list[str]]:
        """Read all lists until the position reaches the high watermark. Raises Gone."""
        known: dict[int, int] = getattr(instance, "positions", None) or dict.fromkeys(partitions, 0)
        lists: dict[str, list[str]] = getattr(instance, "lists", None) or {}
        left = set(partitions)
        for _ in range(30):
            asked = {partition: known[partition] for partition in sorted(left)}
            found = await read_once(self, instance.link, topic, asked, committed=True, max_wait_ms=0)
            known.update(asked)
            for partition, read in found.items():
                for _, value in read.records:
                    lists.setdefault(value.partition("#")[0], []).append(value)
                if read.position >= read.high_watermark:
                    left.discard(partition)
            if not left:
                instance.positions, instance.lists = known, lists  # type: ignore[attr-defined]
                return lists
            await self.pause(20)
        raise Gone("the end is held back")


__all__ = ["Failed", "Ledger"]
