"""Transactions: list them, find the one that blocks a partition's consumers, and abort it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct

from broker.admin.offsets import list_offsets
from broker.admin.records import partition_state
from broker.admin.survey import ask_coordinators
from wire.admin import multi_producer
from wire.admin.inspection import DescribeTransactions, OpenTransaction, PartitionState, Transactions
from wire.apis import ApiKey
from wire.client.metadata import Metadata, TopicPartition
from wire.client.routing import Client, Unavailable, check
from wire.errors import ErrorCode, KafkaError

MAX_EXPLAINED_PARTITIONS: Final = 200
"""`why_stuck` sends one request per blocked partition, and looks at no more than this many."""


class BlockedPartition(Struct, frozen=True, kw_only=True):
    """A partition whose last stable offset is below its high watermark."""

    partition: int
    last_stable_offset: int
    high_watermark: int
    producer_id: int
    """Of the transaction that holds the last stable offset."""
    transaction: OpenTransaction | None
    """None if no coordinator knows it as undecided: its outcome is on the way, or the caller may not see it."""
    transactions_behind: int
    """Further undecided transactions in this partition. The next one takes over when this one ends."""


class Diagnosis(Struct, frozen=True, kw_only=True):
    """What keeps read_committed consumers of a topic from reaching its end."""

    topic: str
    now_ms: int
    partitions: int
    """How many were examined."""
    blocked: list[BlockedPartition]
    blocked_count: int
    """Larger than the length of `blocked` if MAX_EXPLAINED_PARTITIONS cut the list."""
    unavailable: list[int]
    """Partitions without a leader that answers. No consumer can read these."""


async def list_transactions(client: Client, query: DescribeTransactions | None = None) -> Transactions:
    """Collect undecided transactions, oldest first, and recent outcomes, newest first, from all coordinators."""
    request = query or DescribeTransactions()

    async def of_node(_: int, address: str) -> Transactions:
        found: Transactions = (
            await client.private_request(address, ApiKey.SEALOG_INSPECT, request)
        ).transactions
        return found

    answers = await client.retrying(partial(ask_coordinators, client, of_node))
    finished = (one for answer in answers for one in answer.finished)
    return Transactions(
        now_ms=max(answer.now_ms for answer in answers),
        open_count=sum(answer.open_count for answer in answers),
        open=tuple(
            sorted((one for answer in answers for one in answer.open), key=lambda one: one.started_ms)
        ),
        finished=tuple(sorted(finished, key=lambda one: one.finished_ms, reverse=True)),
    )


async def find_stuck(
    client: Client, metadata: Metadata, held: Mapping[TopicPartition, int]
) -> dict[TopicPartition, bool | None]:
    """Tell for each partition whether a transaction older than `transaction_stuck_ms` is open in it.

    Args:
        held: The last stable offsets that are below their high watermarks.

    Returns:
        None for a partition whose transactions the caller may not see, or whose coordinator does not answer.
    """
    found: dict[TopicPartition, bool | None] = dict.fromkeys(held)
    if held:
        with suppress(Unavailable, KafkaError):  # The partitions stay unknown.
            for one in (await list_transactions(client)).open:
                for at in held.keys() & map(TopicPartition._make, one.partitions):
                    found[at] = found[at] or one.is_stuck
    unknown = {at: offset for at, offset in held.items() if found[at] is None}
    return found | dict.fromkeys(await _advanced(client, metadata, unknown), False)


async def _advanced(
    client: Client, metadata: Metadata, stable: Mapping[TopicPartition, int]
) -> list[TopicPartition]:
    """The partitions whose last stable offsets have moved on, because their transactions have ended meanwhile."""
    current = await list_offsets(client, metadata, stable, read_committed=True)
    return [at for at, offset in current.items() if offset > stable[at]]


async def why_stuck(client: Client, topic: str, partition: int | None = None) -> Diagnosis:
    """Find the transaction that holds the last stable offset of each partition of a topic, or of one partition."""
    return await client.retrying(partial(_why_stuck, client, topic, partition))


async def _why_stuck(client: Client, topic: str, partition: int | None) -> Diagnosis:
    metadata = await client.metadata([topic])
    metadata.partitions(topic)
    wanted = sorted(metadata.leaders) if partition is None else [metadata.require(topic, partition)]
    stable = await list_offsets(client, metadata, wanted, read_committed=True)
    ends = await list_offsets(client, metadata, wanted)
    # A leader reports no last stable offset while a transaction is in doubt.
    suspects = [at[1] for at in wanted if at in ends and stable.get(at, -1) < ends[at]]
    explained = suspects[:MAX_EXPLAINED_PARTITIONS]
    states = await asyncio.gather(
        *(partition_state(client, metadata.leader(topic, index), topic, index) for index in explained)
    )
    held = {
        index: state
        for index, state in zip(explained, states, strict=True)
        if state.undecided and state.last_stable_offset < state.high_watermark
    }
    producer_ids = tuple({state.undecided[0].producer_id for state in held.values()})
    known = await list_transactions(client, DescribeTransactions(producer_ids=producer_ids))
    seen = {TopicPartition(topic, index): state.last_stable_offset for index, state in held.items()}
    for at in await _advanced(client, metadata, seen):
        del held[at.partition]
    return Diagnosis(
        topic=topic,
        now_ms=known.now_ms,
        partitions=len(wanted),
        blocked=[_blocked(index, state, known) for index, state in held.items()],
        blocked_count=len(held) + len(suspects) - len(explained),
        unavailable=[at[1] for at in wanted if at not in ends],
    )


def _blocked(index: int, state: PartitionState, known: Transactions) -> BlockedPartition:
    first = state.undecided[0]
    key = first.producer_id, first.sequence
    return BlockedPartition(
        partition=index,
        last_stable_offset=state.last_stable_offset,
        high_watermark=state.high_watermark,
        producer_id=first.producer_id,
        transaction=next((one for one in known.open if (one.producer_id, one.sequence) == key), None),
        transactions_behind=len(state.undecided) - 1,
    )


def awaited(one: OpenTransaction) -> str:
    """Name the partitions and consumer groups whose votes a commit waits for."""
    names = [f"partition {topic}-{index}" for topic, index in one.awaited_partitions]
    names += [f"the coordinator of group {group}" for group in one.awaited_groups]
    return ", ".join(names) or "a flush, or a participant that you may not see"


async def abort_transaction(
    client: Client, transactional_id: str, sequence: int | None = None
) -> OpenTransaction:
    """Abort an undecided transaction and fence its producer, as its timeout would.

    A member of a multi-producer transaction cannot end alone, so its whole attempt is aborted.

    Args:
        sequence: The `OpenTransaction.sequence` that the operator saw. If the producer has moved on to another
            transaction since, nothing is aborted. Under transactions v1 the check and the abort are not atomic: a
            producer that commits and begins again between the two requests loses its new transaction.

    Returns:
        The transaction that was aborted.

    Raises:
        KafkaError: INVALID_TXN_STATE if the transaction is not open, if it committed before the abort arrived, or
            if it has ended and no coordinator remembers its outcome.
    """
    query = DescribeTransactions(transactional_id=transactional_id)
    candidates = (await list_transactions(client, query)).open
    found = next((one for one in candidates if sequence in (None, one.sequence)), None)
    if found is None:
        which = "no open transaction" if sequence is None else "finished that transaction already"
        raise KafkaError(ErrorCode.invalid_txn_state, f"transactional id {transactional_id!r} has {which}")
    if found.must_wait:
        message = f"the commit of {transactional_id!r} cannot be aborted, because {found.must_wait}"
        raise KafkaError(ErrorCode.invalid_txn_state, f"{message}. It waits for {awaited(found)}")
    if (member := found.member_of) is not None:
        request = multi_producer.Abort(sink=member.sink, batch=member.batch, attempt=member.attempt)
        if not (await client.ask_sink(request)).repeated:
            return found
    elif not await _abort_at_a_partition(client, found):
        await _abort_at_the_coordinator(client, found)
    # Those requests also succeed if nothing is left to abort, so only a recorded abort proves one. A missing commit
    # does not: coordinators keep a limited number of outcomes, and only in memory.
    outcomes = (await list_transactions(client, query)).finished
    causes = {one.abort_cause for one in outcomes if one.started_ms == found.started_ms}
    if causes and None not in causes:
        return found
    problem = (
        "committed before the abort arrived"
        if causes
        else "has ended, but its outcome is no longer known: it may have committed"
    )
    raise KafkaError(ErrorCode.invalid_txn_state, f"the transaction of {transactional_id!r} {problem}")


async def _abort_at_a_partition(client: Client, found: OpenTransaction) -> bool:
    """Abort as `kafka-transactions.sh abort` does (WriteTxnMarkers, KIP-664).

    Returns False if no leader has an undecided record of the transaction, which that request needs.
    """
    metadata = await client.metadata({topic for topic, _ in found.partitions})
    reachable = await list_offsets(client, metadata, found.partitions)
    for topic, index in sorted(reachable)[:MAX_EXPLAINED_PARTITIONS]:
        leader = metadata.leader(topic, index)
        state = await partition_state(client, leader, topic, index)
        if any(
            (one.producer_id, one.sequence) == (found.producer_id, found.sequence) for one in state.undecided
        ):
            marker = {
                "producer_id": found.producer_id,
                "producer_epoch": found.producer_epoch,
                "transaction_result": False,
                "topics": [{"name": topic, "partition_indexes": [index]}],
            }
            response = await client.request(leader, ApiKey.WRITE_TXN_MARKERS, markers=[marker])
            code = response.markers[0].topics[0].partitions[0].error_code
            check(code, f"cannot abort the transaction of {found.transactional_id!r}")
            return True
    return False


async def _abort_at_the_coordinator(client: Client, found: OpenTransaction) -> None:
    name = found.transactional_id
    if found.state == "preparing":
        message = f"the commit of {name!r} holds back no reachable partition, and its timeout will abort it"
        raise KafkaError(ErrorCode.invalid_txn_state, f"{message}. It waits for {awaited(found)}")
    coordinator = await client.retrying(partial(client.coordinator, name, transactional=True))
    still_open = await list_transactions(client, DescribeTransactions(transactional_id=name))
    if any(one.sequence == found.sequence for one in still_open.open):
        # This is how Kafka's `forceTerminateTransaction` does it.
        response = await client.request(
            coordinator, ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=1
        )
        check(response.error_code, f"cannot abort the transaction of {name!r}")
