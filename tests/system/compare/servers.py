"""Apache Kafka, a single sealog broker and a three-node sealog cluster, side by side.

Each is restarted once, so that one topic has an older leader epoch.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, Self

from tests.support.broker_process import BrokerProcess
from tests.support.jvm.kafka_process import KafkaProcess
from tests.support.shared_cluster import SharedCluster
from tests.system.compare.cases import Case
from tests.system.compare.compared import Found, differing
from tests.system.compare.differences import on_purpose
from tests.system.compare.side import Side

ATTEMPTS = 3

KAFKA, ONE_NODE, THREE_NODES = "kafka", "one-node", "three-nodes"
SEALOGS = (ONE_NODE, THREE_NODES)

OLD_TOPIC = "old.topic"
"""A topic that is written before and after the restart, so that it has two leader epochs."""

KAFKA_SETTINGS = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    # Match sealog's defaults, so that group settings cause no differences.
    "group.min.session.timeout.ms": "1000",
    "group.coordinator.rebalance.protocols": "classic,consumer",
    # Compute a new target assignment within the heartbeat, as sealog does for small groups.
    "group.consumer.assignment.interval.ms": "0",
    "group.consumer.assignor.offload.enable": "false",
    "group.share.assignment.interval.ms": "0",
    "group.share.assignor.offload.enable": "false",
    # On a loaded machine the node must not lose its own session: its partitions would get other leader epochs.
    "broker.session.timeout.ms": "30000",
}
# One shard, like Kafka's one partition above, so that a request for several groups has one coordinator.
SEALOG_SETTINGS = ("auto_create_topics = false", "coordinator_shards = 1")


class Outcome(NamedTuple):
    """The (API, version) pairs that a case called, and the differences in the responses."""

    case: str
    asked: frozenset[tuple[str, int]]
    found: list[Found]


class Servers:
    """Runs cases on all three servers, one case after the other."""

    def __init__(self, folder: Path) -> None:
        settings = "\n".join(SEALOG_SETTINGS)
        config = folder / "sealog.toml"
        config.write_text(settings)
        self._servers: dict[str, KafkaProcess | BrokerProcess | SharedCluster] = {
            KAFKA: KafkaProcess(folder / "kafka", settings=KAFKA_SETTINGS),
            ONE_NODE: BrokerProcess(folder / "sealog", args=["--config", str(config)]),
            THREE_NODES: SharedCluster(folder / "cluster", settings),
        }
        self._epochs: dict[str, list[int]] = {}
        self._stack = ExitStack()
        self._threads = ThreadPoolExecutor(len(self._servers))

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.callback(self._threads.shutdown)
            for server in self._servers.values():
                stack.enter_context(server)
            self._on_each(self._servers, self._first_life)
            self._on_each(self._servers, lambda server: self._servers[server].restart())
            self._on_each(self._servers, self._second_life)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def address(self, server: str) -> str:
        """The addresses of all nodes of `KAFKA`, `ONE_NODE` or `THREE_NODES`, separated by commas."""
        return self._servers[server].address

    def run(self, case: Case) -> Outcome:
        """Run a case and compare both sealog transcripts with Kafka's.

        A case with an unexpected difference is repeated under other names, and the difference counts only if there is
        one each time. Kafka's brokers and sealog's nodes learn of metadata changes in the background.

        Raises:
            AssertionError: A server did not answer.
        """
        asked: frozenset[tuple[str, int]] = frozenset()
        found: dict[str, list[Found]] = {}
        unsettled = list(SEALOGS)
        for attempt in range(ATTEMPTS):
            with ExitStack() as stack:
                name = f"{case.id}-again-{attempt}" if attempt else case.id
                sides = {
                    server: stack.enter_context(self._side(server, name)) for server in (*unsettled, KAFKA)
                }
                self._run_on(sides, case)
                asked = frozenset((step.api, step.version) for step in sides[KAFKA].steps)
                for server in unsettled:
                    found[server] = [
                        each._replace(case=case.id, on_cluster=server == THREE_NODES)
                        for each in differing(sides[KAFKA], sides[server])
                    ]
            unsettled = [server for server in unsettled if not all(map(on_purpose, found[server]))]
            if not unsettled:
                break
        return Outcome(case.id, asked, [each for server in SEALOGS for each in found[server]])

    def _side(self, server: str, name: str) -> Side:
        side = Side(server, self.address(server), name)
        side.epochs[OLD_TOPIC] = self._epochs[server]
        return side

    def _run_on(self, sides: dict[str, Side], case: Case) -> None:
        self._on_each(sides, lambda server: case.run(sides[server], case.version))

    def _on_each(self, servers: Iterable[str], work: Callable[[str], None]) -> None:
        """Run `work` for these servers in parallel, wait for all, and raise the first failure."""
        doing = [self._threads.submit(work, server) for server in servers]
        for each in doing:
            each.exception()
        for each in doing:
            each.result()

    def _first_life(self, server: str) -> None:
        with Side(server, self.address(server), "old") as side:
            # With one replica, the restart gives it exactly one more leader epoch on a cluster too.
            side.topic(replicated=False)
            side.values(OLD_TOPIC, b"a", b"b")
            self._epochs[server] = [side.leader_epoch(OLD_TOPIC)]

    def _second_life(self, server: str) -> None:
        with Side(server, self.address(server), "old") as side:
            side.wait_for_leader(OLD_TOPIC, 0)
            side.values(OLD_TOPIC, b"c")
            self._epochs[server].append(side.leader_epoch(OLD_TOPIC))
            # This initializes the transaction and group coordinators.
            side.quiet.init_producer("old")
            side.until(lambda answer: answer.error_code == 0, "find_coordinator", 1, key="old", key_type=0)
            side.call("heartbeat", 0, group_id="old", generation_id=0, member_id="")
