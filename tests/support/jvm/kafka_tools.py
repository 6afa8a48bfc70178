"""Apache Kafka's own command line tools, run as its shell scripts run them: one Java process per command."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.support.jvm.java import QUICK_START
from tests.support.jvm.kafka_process import CACHE, require_kafka

TOOLS = {
    "acls": "org.apache.kafka.tools.AclCommand",
    "broker-api-versions": "org.apache.kafka.tools.BrokerApiVersionsCommand",
    "cluster": "org.apache.kafka.tools.ClusterTool",
    "configs": "org.apache.kafka.tools.ConfigCommand",
    "console-consumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "console-producer": "org.apache.kafka.tools.ConsoleProducer",
    "consumer-groups": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "consumer-perf-test": "org.apache.kafka.tools.ConsumerPerformance",
    "delete-records": "org.apache.kafka.tools.DeleteRecordsCommand",
    "features": "org.apache.kafka.tools.FeatureCommand",
    "get-offsets": "org.apache.kafka.tools.GetOffsetShell",
    "groups": "org.apache.kafka.tools.GroupsCommand",
    "leader-election": "org.apache.kafka.tools.LeaderElectionCommand",
    "log-dirs": "org.apache.kafka.tools.LogDirsCommand",
    "metadata-quorum": "org.apache.kafka.tools.MetadataQuorumCommand",
    "producer-perf-test": "org.apache.kafka.tools.ProducerPerformance",
    "reassign-partitions": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
    "share-groups": "org.apache.kafka.tools.consumer.group.ShareGroupCommand",
    "topics": "org.apache.kafka.tools.TopicCommand",
    "transactions": "org.apache.kafka.tools.TransactionsCommand",
}
"""The main class behind kafka-<name>.sh."""

NAMED_LATER = ("cluster",)
"""Tools that take the bootstrap address after their subcommand."""

TIMEOUT_S = 60.0


JAVA = ("java", "-Xmx256m", *QUICK_START, "-Xlog:disable")


def _environment() -> dict[str, str]:
    """Leave out JAVA_TOOL_OPTIONS: the JVM announces it on stderr, which tests parse as the tool's output."""
    return {name: value for name, value in os.environ.items() if name != "JAVA_TOOL_OPTIONS"}


class KafkaTools:
    """Runs the tools against one broker. Their common classes are archived once, for a faster start."""

    def __init__(self, bootstrap: str, *, options: Sequence[str] = ()) -> None:
        """`options` are what a tool needs to connect, such as `--command-config`."""
        self.bootstrap = bootstrap
        self._jars: Path = require_kafka()
        CACHE.mkdir(parents=True, exist_ok=True)
        self._archive = CACHE / f"tool-classes-{self._jars.name}.jsa"
        if not self._archive.exists():
            made = self._archive.with_suffix(f".{os.getpid()}")
            command = self._java(f"-XX:ArchiveClassesAtExit={made}", "consumer-groups", "--list", *options)
            done = subprocess.run(command, text=True, capture_output=True, timeout=TIMEOUT_S)
            assert done.returncode == 0, done.stdout + done.stderr
            made.replace(self._archive)

    def _java(self, option: str, tool: str, *args: str) -> list[str]:
        where = () if tool in NAMED_LATER else ("--bootstrap-server", self.bootstrap)
        return [*JAVA, option, "-cp", f"{self._jars}/*", TOOLS[tool], *where, *args]

    def command(self, tool: str, *args: str) -> Sequence[str]:
        """Return the command that kafka-<tool>.sh would run. The bootstrap address comes first, except for
        `NAMED_LATER`.
        """
        if tool in NAMED_LATER:
            args = (*args, "--bootstrap-server", self.bootstrap)
        return self._java(f"-XX:SharedArchiveFile={self._archive}", tool, *args)

    def run(self, tool: str, *args: str, stdin: str = "", fails: bool = False) -> str:
        """Run a tool and return its stdout and stderr. Asserts that it succeeds, or that it fails if `fails` is
        set.
        """
        done = subprocess.run(
            self.command(tool, *args),
            input=stdin,
            env=_environment(),
            text=True,
            capture_output=True,
            timeout=TIMEOUT_S,
        )
        text = done.stdout + done.stderr
        assert (done.returncode != 0) is fails, f"{tool} {args} ended with {done.returncode}:\n{text}"
        return text

    def start(self, tool: str, *args: str) -> "subprocess.Popen[str]":
        """Start a long-running tool. The caller must stop it."""
        return subprocess.Popen(
            self.command(tool, *args),
            env=_environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
