"""Reads the history of tiered topics from the object store. See docs/guides/spark.md, "Read history from the object
store".

`Bucket` reads records for a task. `BucketLog` answers the planner's questions if the query names no broker.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from typing import Final, NamedTuple, TypeVar

from pyspark_sealog.client.cluster import TopicInfo
from pyspark_sealog.client.decode import Batch
from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.errors import OptionError, SealogError, UnknownTopicError, timed_out
from pyspark_sealog.source.options import BucketOptions
from storage.tiered import reader
from storage.tiered.manifest import Manifest
from storage.tiered.reader import RemoteLog
from storage.tiered.store import CorruptObject, ObjectNotFound, ObjectStore, StoreError
from storage.tiered.urls import open_store
from wire.client.backoff import Backoff
from wire.client.metadata import EARLIEST, LATEST, TopicPartition
from wire.records.batch import BATCH_HEADER_SIZE, parse_header

T = TypeVar("T")

_MAX_OPEN_STORES: Final = 4
_MANIFEST_AGE_S: Final = 1.0
"""How long `BucketLog` reuses a manifest. Spark polls a stream's end offsets many times per second."""


class Chunk(NamedTuple):
    """The visible batches of offsets `start` to `end`, exclusive. They may also contain records outside them."""

    batches: list[Batch]
    start: int
    end: int


@lru_cache(maxsize=_MAX_OPEN_STORES)
def _shared_store(url: str, options: frozenset[tuple[str, str]]) -> ObjectStore:
    """A worker's tasks share a client, so that each need not load certificates, get credentials and connect."""
    return open_store(url, dict(options))


class Bucket:
    """The object store of a query. Requests are retried for `kafka.default.api.timeout.ms`.

    Raises:
        OptionError: The URL or an option of the store is invalid.
    """

    def __init__(self, options: BucketOptions) -> None:
        self._options = options
        try:
            self.store = _shared_store(options.url, frozenset(options.store_options.items()))
        except StoreError as error:
            raise OptionError(f"option remoteStorage: {error}") from error

    def retry(self, call: Callable[[], T]) -> T:
        """Repeat `call` while it raises StoreError. Raises SealogError for a damaged object or after the timeout."""
        url, timeout_s = self._options.url, self._options.timeout_s
        backoff = Backoff(timeout_s)
        while True:
            try:
                return call()
            except CorruptObject as error:
                raise SealogError(f"in {url}: {error}") from error
            except StoreError as error:
                if (pause_s := backoff.next_pause_s()) is None:
                    raise timed_out(f"reading {url}", timeout_s, error) from error
            time.sleep(pause_s)

    def read(self, directory: str, wanted: OffsetRange, *, committed: bool) -> Iterator[Chunk]:
        """Yield consecutive chunks from `wanted.start` on, for as long as the store has the next offset.

        A thread downloads the next chunk while the caller decodes one.

        Args:
            directory: The topic's directory in the bucket.
            committed: Omit the batches of aborted transactions.

        Raises:
            OptionError: The store knows nothing of the topic, so it is not the one that the brokers use.
            SealogError: An object is damaged or missing, or the store stayed unavailable.
        """
        position = wanted.start
        chunks: Iterator[Chunk] | None = None
        version: int | None = None

        def next_chunk() -> Chunk | None:
            nonlocal chunks, version
            try:
                if chunks is None:
                    manifest = self._manifest(directory)
                    if manifest is None:
                        return None
                    version = manifest.version
                    remaining = OffsetRange(wanted.part, position, wanted.end)
                    chunks = _chunks(RemoteLog(self.store, manifest), remaining, committed)
                return next(chunks, None)
            except StoreError as error:
                chunks = None
                # Retention deletes an object only after a newer manifest has dropped it.
                if isinstance(error, ObjectNotFound):
                    current = self._manifest(directory)
                    if current is not None and current.version == version:
                        raise CorruptObject(
                            f"an object that the manifest lists is missing: {error}"
                        ) from error
                raise

        with ThreadPoolExecutor(1) as thread:
            pending = thread.submit(self.retry, next_chunk)
            while (chunk := pending.result()) is not None:
                position = chunk.end
                pending = thread.submit(self.retry, next_chunk)
                yield chunk

    def _manifest(self, directory: str) -> Manifest | None:
        manifest = reader.load_manifest(self.store, directory)
        # The brokers have reported uploads, so there are objects even if no manifest is published yet.
        if (
            manifest is None
            and next(self.store.keys(directory), None) is None
            and not reader.is_deleted(self.store, directory)
        ):
            raise OptionError(
                f"option remoteStorage: {self._options.url} has nothing under {directory}; "
                "give the URL that the brokers have as remote_storage.url"
            )
        return manifest


def _chunks(log: RemoteLog, wanted: OffsetRange, committed: bool) -> Iterator[Chunk]:
    partition, position = wanted.part.partition, wanted.start
    states = log.manifest.partitions
    if partition >= len(states) or not states[partition].start <= position < wanted.end:
        return
    for entry, extent in log.segments(partition, position, wanted.end):
        if extent.start > position:
            raise CorruptObject(f"the manifest of {wanted.part} lists no segment with offset {position}")
        end = min(extent.end, wanted.end)
        for data, found, until in reader.download(
            log.store, log.directory, entry.name, partition, position, end, committed=committed
        ):
            # All batches refer to one buffer, so `decode` need not copy them together.
            batches = [
                Batch(
                    parse_header(one.data),
                    data,
                    one.position + BATCH_HEADER_SIZE,
                    one.position + len(one.data),
                )
                for one in found
            ]
            yield Chunk(batches, position, min(until, end))
            position = min(until, end)
        if position < end:
            yield Chunk([], position, end)
            position = end


class BucketLog:
    """The topics in an object store, with the look-ups of `Cluster`. Each partition ends at its last upload."""

    def __init__(self, options: BucketOptions) -> None:
        self._url = options.url
        self._bucket = Bucket(options)
        self._manifests: dict[str, Manifest | None] = {}
        self._names: list[str] | None = None
        self._loaded_at = time.monotonic()

    def close(self) -> None:
        """Forget the manifests. The next look-up reads them again."""
        self._manifests, self._names, self._loaded_at = {}, None, time.monotonic()

    def topic_names(self) -> list[str]:
        self._expire()
        if self._names is None:
            self._names = sorted(self._load(lambda _: True))
        return self._names

    def describe_topics(self, names: Iterable[str]) -> dict[str, TopicInfo]:
        return {
            name: TopicInfo(manifest.topic_id, len(manifest.partitions))
            for name, manifest in self._current(names).items()
        }

    def list_offsets(self, timestamps: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        manifests = self._current(part.topic for part in timestamps)
        return {part: self._offset(manifests.get(part.topic), part, at) for part, at in timestamps.items()}

    def _offset(self, manifest: Manifest | None, part: TopicPartition, timestamp: int) -> int:
        if manifest is None or part.partition >= len(manifest.partitions):
            raise UnknownTopicError(f"partition {part} does not exist at {self._url}")
        state = manifest.partitions[part.partition]
        if timestamp < 0:
            return {EARLIEST: state.start, LATEST: state.end}[timestamp]

        def search() -> int:
            current = self._manifests.get(part.topic) or manifest
            try:
                found = RemoteLog(self._bucket.store, current).offset_for_timestamp(part.partition, timestamp)
            except ObjectNotFound:
                self._load(
                    part.topic.__eq__
                )  # Retention has deleted the object, so the retry needs a newer manifest.
                raise
            return -1 if found is None else found.offset

        return self._bucket.retry(search)

    def _current(self, names: Iterable[str]) -> dict[str, Manifest]:
        self._expire()
        wanted = set(names)
        if unknown := wanted - self._manifests.keys():
            self._manifests |= dict.fromkeys(unknown - self._load(unknown.__contains__).keys())
        return {name: manifest for name in wanted if (manifest := self._manifests[name]) is not None}

    def _load(self, wanted: Callable[[str], bool]) -> dict[str, Manifest]:
        # Of two topics with one name, the current one comes last.
        found = {
            one.topic: one
            for one in self._bucket.retry(lambda: reader.list_topics(self._bucket.store, wanted))
        }
        self._manifests |= found
        return found

    def _expire(self) -> None:
        if time.monotonic() - self._loaded_at > _MANIFEST_AGE_S:
            self.close()
