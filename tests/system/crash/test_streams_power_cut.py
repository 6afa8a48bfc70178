"""A Kafka Streams application loses its open transaction in a power cut, gets an error, and still counts exactly
once.

The application survives if the cut comes before it sends the transaction's offsets. Between that and the commit
response,
kafka-clients 4.4.0 has no EndTxn error from which both a plain producer and Streams recover, and sealog favours
plain
producers. Streams' uncaught exception handler then decides whether the application restarts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.campaigns import campaign_size
from tests.support.jvm.streams_app import CountWords
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.fixtures import Opened
from tests.system.clients.specific.test_kafka_streams import Stream
from tests.system.crash.rounds import PoweredMachine
from tests.system.crash.test_client_power_cut import cut_power, machine

__all__ = ("machine",)

CUTS = campaign_size("SEALOG_STREAMS_POWER_CUTS", 1, soak=2)


@pytest.fixture
def stream(machine: PoweredMachine) -> Iterator[Stream]:
    with ExitStack() as stack:
        yield Stream(machine.broker, Opened(Confluent(machine.broker.address), stack), "count-words")


def test_counts_are_exact_across_power_cuts(machine: PoweredMachine, stream: Stream, tmp_path: Path) -> None:
    with CountWords(
        machine.broker.address, stream.application, stream.source, stream.sink, tmp_path / "state"
    ) as app:
        for _ in range(CUTS):
            stream.write(500)
            stream.read_more(100, app)
            stream.pause_in_a_transaction(app)
            cut_power(machine)
            app.resume()
            stream.write(500)
            stream.read_all(app)
