"""Stage 2: a read_committed consume-transform-produce loop from `flights` to `airport-totals`.

Each transaction processes the records of one poll. It writes one record per airport, with the departures and
arrivals to
add, and commits the input offsets with the consumer's group metadata (KIP-447). After an error the consumer rewinds
to
the committed offsets, which show whether the transaction committed.
"""

import json
from collections import Counter
from typing import Any

from kafka import KafkaConsumer, TopicPartition
from kafka.errors import KafkaError
from kafka.structs import OffsetAndMetadata

from examples.demo.flights import FlightRecord, decode
from examples.demo.plan import KillOrder, Plan, Report, Stage, Wires, client_settings
from examples.demo.transactions import Transactions, with_retries

STAGE: Stage = "airport-totals"


def encode_total(transaction: str, departures: int, arrivals: int) -> bytes:
    return json.dumps({"transaction": transaction, "departures": departures, "arrivals": arrivals}).encode()


class Totaller:
    def __init__(self, plan: Plan, wires: Wires, worker: int, kill_order: KillOrder | None) -> None:
        self._plan = plan
        self._wires = wires
        self._worker = worker
        self._kill_order = kill_order
        self._done = 0
        wires.go.wait()
        self._transactions = Transactions(plan, STAGE, worker)
        # The other stage may have the broker killed at any point during this setup.
        self._consumer = with_retries(self._open)
        # kafka-python 3.0.12 loses its assignment permanently if a poll times out during a rejoin caused by new
        # partition metadata. Fetching the metadata before the first join avoids that rejoin.
        with_retries(lambda: self._consumer.partitions_for_topic(plan.flights_topic))

    def _open(self) -> KafkaConsumer:
        plan = self._plan
        return KafkaConsumer(
            plan.flights_topic,
            **client_settings(plan),
            group_id=plan.totals_group,
            enable_auto_commit=False,
            auto_offset_reset="earliest",
            isolation_level="read_committed",
            heartbeat_interval_ms=500,
            max_poll_records=2 * plan.flights_per_transaction,
            fetch_max_wait_ms=200,
        )

    def run(self) -> None:
        while not self._wires.stop.is_set():
            try:
                batches = self._consumer.poll(timeout_ms=300)
            except KafkaError:
                # The broker is down. The poll may have advanced past unprocessed records, so rewind.
                self._rewind()
                continue
            if batches:
                self._process(batches)
            else:
                self._report_idle()
        self._transactions.close()
        self._consumer.close(autocommit=False)

    def _report_idle(self) -> None:
        try:
            partitions = sorted(self._consumer.assignment())
            ends = self._consumer.end_offsets(partitions, timeout_ms=1_000) if partitions else {}
            positions = {each: self._consumer.position(each, timeout_ms=1_000) for each in partitions}
            if any((positions[each] or 0) < end for each, end in ends.items()):
                return
            # Aborted records may follow the last committed offset, so commit the position. This cannot wait until
            # shutdown: the first worker to leave starts a rebalance, during which the others cannot commit.
            self._consumer.commit(timeout_ms=1_000)
        except KafkaError:
            return
        numbers = tuple(each.partition for each in partitions)
        self._wires.reports.put(Report("idle", STAGE, self._worker, partitions=numbers))

    def _process(self, batches: dict[TopicPartition, list[Any]]) -> None:
        """Process the records of one poll in one transaction, and commit or abort it."""
        offsets = {partition: records[-1].offset + 1 for partition, records in batches.items()}
        flights = [decode(record.value) for records in batches.values() for record in records]
        totals = add_up(flights)
        transactions = self._transactions
        name = transactions.next_name()
        report = Report("committed", STAGE, self._worker, name, records=len(totals), flights=len(flights))
        try:
            transactions.begin()
            half = len(totals) // 2
            order = self._kill_order
            is_due = order and half and not transactions.is_to_abort() and order.is_due(self._done)
            for index, (airport, (departures, arrivals)) in enumerate(totals.items()):
                if order and is_due and index == half:
                    transactions.flush()
                    order.request_kill(self._wires, report._replace(kind="kill-me"))
                value = encode_total(name, departures, arrivals)
                transactions.send(self._plan.totals_topic, airport.encode(), value)
            transactions.send_offsets(offsets, self._consumer.group_metadata(), name)
            if transactions.is_to_abort():
                transactions.flush()
                transactions.abort()
                self._wires.reports.put(report._replace(kind="aborted"))
                self._rewind()
                return
            transactions.commit()
        except KafkaError as error:
            transactions.replace_producer()
            resolved = self._was_committed(name, offsets)
            self._rewind()
            self._wires.reports.put(report._replace(kind="in-doubt", resolved=resolved, message=repr(error)))
            return
        self._done += len(flights)
        self._wires.reports.put(report)

    def _was_committed(self, name: str, offsets: dict[TopicPartition, int]) -> bool | None:
        """Infer from the committed offsets whether a transaction committed. None if a later one overwrote them."""
        for partition, offset in offsets.items():
            found = self._committed(partition)
            if found is None or found.offset < offset:
                return False
            if found.metadata != name:
                return None
        return True

    def _rewind(self) -> None:
        for partition in self._consumer.assignment():
            found = self._committed(partition)
            self._consumer.seek(partition, found.offset if found else 0)

    def _committed(self, partition: TopicPartition) -> OffsetAndMetadata | None:
        return with_retries(lambda: self._consumer.committed(partition, metadata=True, timeout_ms=5_000))


def add_up(flights: list[FlightRecord]) -> dict[str, tuple[int, int]]:
    """Departures and arrivals per airport."""
    departures: Counter[str] = Counter(flight.origin for flight in flights)
    arrivals: Counter[str] = Counter(flight.destination for flight in flights)
    airports = sorted(departures.keys() | arrivals.keys())
    return {airport: (departures[airport], arrivals[airport]) for airport in airports}
