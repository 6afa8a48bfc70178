"""Applies random splits, merges and seals, one after another, as fast as the broker accepts them."""

import random
import threading
import time
from collections import Counter

from bench.systems.admin_clients import LayoutClient
from tests.system.crash.load import INPUT_TOPIC, TOPICS, Load
from wire.errors import KafkaError

KINDS = ("split", "merge", "seal")
HANG_S = 120.0


class Shaker(threading.Thread):
    """Changes the ranges of the load's topics until the load stops. `counts` records the outcomes."""

    def __init__(
        self, address: str, load: Load, seed: int, changes_per_round: int, *, pause_s: float = 0.004
    ) -> None:
        super().__init__(name="shaker", daemon=True)
        self.counts: Counter[str] = Counter()
        self._address = address
        self._load = load
        self._rng = random.Random(seed)
        self._changes_per_round = changes_per_round
        self._pause_s = pause_s
        self._stop_waiting = threading.Event()

    @property
    def changes(self) -> int:
        return sum(self.counts[what] for what in KINDS)

    def wait_for_changes(self) -> None:
        """Wait for `changes_per_round` more changes, and until each kind of change has happened in this run."""
        goal, deadline = self.changes + self._changes_per_round, time.monotonic() + HANG_S
        while self.changes < goal or not all(self.counts[what] for what in KINDS):
            assert time.monotonic() < deadline, f"too few changes of layouts: {dict(self.counts)}"
            time.sleep(0.02)

    def run(self) -> None:
        while not self._load.stopping:
            try:
                with LayoutClient(self._address, timeout_s=10.0) as client:
                    while not self._load.stopping:
                        # Each change makes consumers validate their position, so a check could fail to catch up.
                        if not self._load.paused:
                            self._change(client)
                        self._stop_waiting.wait(self._rng.uniform(0, 2 * self._pause_s))
            except OSError:
                # The broker is down or died during the call. The next layout shows whether the change happened.
                self.counts["cut off"] += 1
                self._stop_waiting.wait(0.02)

    def _change(self, client: LayoutClient) -> None:
        topic = self._rng.choice((*TOPICS, INPUT_TOPIC))
        ranges = client.describe(topic).ranges
        partitions = ranges[-1][1] + 1
        choice = self._rng.random()
        try:
            if choice < 0.45:
                what, answer = "split", client.split(topic, [self._rng.randrange(partitions)])
            elif choice < 0.85 and len(ranges) > 1:
                start = self._rng.randrange(len(ranges) - 1)
                end = self._rng.randrange(start + 1, len(ranges))
                what, answer = "merge", client.merge(topic, ranges[start][0], ranges[end][1])
            else:
                what, answer = "seal", client.seal(topic, self._rng.randrange(partitions))
        except KafkaError as refused:
            # Nothing else changes this layout, so a rejection is a bug and fails the run.
            self.counts[f"refused: {refused}"] += 1
            return
        self.counts[what if answer.changed else "nothing to change"] += 1
