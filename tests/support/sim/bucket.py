"""An in-memory object store with faults, and tiered storage workers that run on a simulated event loop."""

from __future__ import annotations

import pickle
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from storage.tiered import jobs
from storage.tiered.store import ObjectNotFound, StoreError


class SimBucket:
    """An `ObjectStore` that outlives the nodes.

    Attributes:
        is_down: Every request fails.
        failure_rate: The share of requests that fail. A failed write or delete is lost, has taken effect, or takes
            effect much later, like a request that timed out or whose sender was killed.
        corruption_rate: The share of writes that are acknowledged but store one wrong byte.
        max_delay_ms: A job starts after a random delay up to this, so it may outlast its node's leadership.
    """

    def __init__(self, seed: int = 0) -> None:
        self.objects: dict[str, bytes] = {}
        self.random = random.Random(seed)
        self.is_down = False
        self.failure_rate = self.corruption_rate = 0.0
        self.max_delay_ms = 2.0
        self.requests = Counter[str]()
        self.overwritten: list[str] = []
        """Keys that were written again with other content."""
        self._written: dict[str, int] = {}
        self._late: list[Callable[[], None]] = []

    def heal(self) -> None:
        self.is_down, self.failure_rate, self.corruption_rate, self.max_delay_ms = False, 0.0, 0.0, 2.0
        while self._late:
            self._late.pop()()

    def names(self, folder: str, suffix: str = "") -> list[str]:
        return sorted(key for key in self.objects if f"/{folder}/" in key and key.endswith(suffix))

    def _request(self, kind: str, effect: Callable[[], None] = lambda: None) -> None:
        self.requests[kind] += 1
        if self.is_down:
            raise StoreError("the store is down")
        if self._late and self.random.random() < 0.02:
            self._late.pop(self.random.randrange(len(self._late)))()
        if self.random.random() >= self.failure_rate:
            effect()
            return
        self.random.choice([lambda _: None, lambda now: now(), self._late.append])(effect)
        raise StoreError(f"a {kind} request timed out")

    def put(self, key: str, chunks: Iterable[Any]) -> None:
        data = b"".join(chunks)
        if self._written.setdefault(key, hash(data)) != hash(data):
            self.overwritten.append(key)
        if data and self.random.random() < self.corruption_rate:
            at = self.random.randrange(len(data))
            data = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
        self._request("put", lambda: self.objects.update({key: data}))

    def get(self, key: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        self._request("get")
        if key not in self.objects:
            raise ObjectNotFound(f"{key} does not exist")
        return self.objects[key][position:][:size_bytes]

    def keys(self, prefix: str) -> Iterator[str]:
        self._request("list")
        return iter([key for key in self.objects if key.startswith(prefix)])

    def directories(self, prefix: str) -> Sequence[str]:
        below = (key.removeprefix(prefix) for key in self.keys(prefix))
        return sorted({rest.partition("/")[0] for rest in below if "/" in rest})

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            self._request("delete", lambda key=key: self.objects.pop(key, None))


class SimWorkers:
    """The `Workers` of one node. A job runs at one instant, and its result arrives later."""

    def __init__(self, bucket: SimBucket, disk: Any, scheduler: Any) -> None:
        self._store = bucket
        self._bucket = jobs.Bucket(bucket, disk)
        self._scheduler = scheduler

    def read(self, job: Callable[[jobs.Bucket], Any], done: Callable[[Any], None]) -> None:
        self._later(lambda: self._later(done, jobs.run(job, self._bucket)))

    def write(self, job: Callable[[jobs.Bucket], Any], done: Callable[[Any], None]) -> None:
        self.read(_copy(job), lambda result: done(_copy(result)))

    def _later(self, callback: Callable[..., None], *args: Any) -> None:
        self._scheduler.call_later(
            self._store.max_delay_ms * self._store.random.random() ** 3, callback, *args
        )


def _copy(value: Any) -> Any:
    """Writes cross a process boundary."""
    return pickle.loads(pickle.dumps(value))
