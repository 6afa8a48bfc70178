"""`sealog serve` and `sealog check` as real processes on real data directories."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.broker_process import CHECKOUT, BrokerProcess, free_port
from tests.support.raw.kafka import RawKafka
from tests.system.cluster.admin.test_members import come_in
from tests.system.cluster.harness.brokers import Brokers

SEALOG = [sys.executable, "-m", "broker"]


def run(*args: str, timeout_s: float = 30) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*SEALOG, *args], capture_output=True, text=True, timeout=timeout_s, check=False)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path / "data") as process:
        yield process


def produce(address: str, values: list[bytes]) -> None:
    from confluent_kafka import Producer

    producer = Producer({"bootstrap.servers": address, "acks": "all"})
    for value in values:
        producer.produce("t", value)
    assert producer.flush(20) == 0


def test_startup_prints_the_address_and_the_data_directory(broker: BrokerProcess) -> None:
    said = broker.log_tail()
    assert f"listens on 127.0.0.1:{broker.port}" in said
    assert str(broker.data) in said


def test_a_free_port_is_chosen_and_printed(tmp_path: Path) -> None:
    process = subprocess.Popen(
        [*SEALOG, "serve", "--data", str(tmp_path / "d"), "--listen", "127.0.0.1:0"],
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stderr is not None
        lines = (re.search(r"listens on 127\.0\.0\.1:(\d+)", line) for line in process.stderr)
        found = next(filter(None, lines), None)
        assert found is not None
        with socket.create_connection(("127.0.0.1", int(found[1])), 5):
            pass
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0


def test_a_second_server_on_the_same_data_directory_is_refused(broker: BrokerProcess) -> None:
    second = run("serve", "--data", str(broker.data), "--listen", f"127.0.0.1:{free_port()}")
    assert second.returncode != 0
    assert "another sealog process uses this data directory" in second.stderr
    assert broker.process is not None
    assert str(broker.process.pid) in second.stderr
    assert "Traceback" not in second.stderr


def test_a_port_that_is_taken_is_refused_in_one_line(broker: BrokerProcess, tmp_path: Path) -> None:
    second = run("serve", "--data", str(tmp_path / "other"), "--listen", broker.address)
    assert second.returncode != 0
    assert "address already in use" in second.stderr.lower()
    assert "Traceback" not in second.stderr


def test_a_data_directory_of_an_unknown_format_is_refused_and_unchanged(tmp_path: Path) -> None:
    (tmp_path / "SEALOG").write_text("sealog format 99\n")
    refused = run("serve", "--data", str(tmp_path), "--listen", "127.0.0.1:0")
    assert refused.returncode != 0
    assert "99" in refused.stderr
    assert "Traceback" not in refused.stderr
    assert (tmp_path / "SEALOG").read_text() == "sealog format 99\n"


def test_a_directory_with_foreign_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("x")
    refused = run("serve", "--data", str(tmp_path), "--listen", "127.0.0.1:0")
    assert refused.returncode != 0
    assert "thesis.txt" in refused.stderr


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("colour = 1", "colour"),
        ("segment_bytes = 'many'", "segment_bytes"),
        ("segment_bytes = 1", "segment_bytes"),
        ("[limits]\nconnections = 0", "connections"),
        ("listen = 'nowhere'", "HOST:PORT"),
        ("=", "config.toml"),
    ],
)
def test_a_wrong_setting_is_named(tmp_path: Path, text: str, said: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(text)
    refused = run("serve", "--config", str(file), "--data", str(tmp_path / "data"))
    assert refused.returncode != 0
    assert said in refused.stderr
    assert "Traceback" not in refused.stderr
    assert not (tmp_path / "data").exists()


def test_settings_come_from_the_file_and_options_win(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text(f"data = '{tmp_path / 'from-file'}'\nlisten = '127.0.0.1:1'\nnum_partitions = 7\n")
    with BrokerProcess(tmp_path / "data", args=["--config", str(file)]) as broker:
        produce(broker.address, [b"x"])
        from confluent_kafka.admin import AdminClient

        topics = AdminClient({"bootstrap.servers": broker.address}).list_topics(timeout=10).topics
        assert len(topics["t"].partitions) == 7
    assert not (tmp_path / "from-file").exists()


def test_clean_stop_and_start_keep_everything(broker: BrokerProcess) -> None:
    produce(broker.address, [b"%d" % n for n in range(100)])
    broker.sigterm()
    broker.start()
    assert "Traceback" not in broker.log_tail()
    from confluent_kafka import Consumer, TopicPartition

    consumer = Consumer({"bootstrap.servers": broker.address, "group.id": "g"})
    assert consumer.get_watermark_offsets(TopicPartition("t", 0), timeout=10) == (0, 100)
    consumer.close()


def test_a_single_broker_can_get_peers_but_a_cluster_node_needs_them(tmp_path: Path) -> None:
    brokers = Brokers(tmp_path, size=1)
    brokers.told[0] = []
    with brokers:
        produce(brokers.bootstrap, [b"x"])
        refused = run("cluster", "add", "1", "--peer", "127.0.0.1:1", "--bootstrap-server", brokers.bootstrap)
        assert "restart it with --peers 0@HOST:PORT" in refused.stderr
        assert brokers.terminate(0) == 0
        brokers.told[0] = [0]
        brokers.launch(0)
        brokers.leader()
        come_in(brokers, [0])
        with RawKafka(f"127.0.0.1:{brokers.ports[0]}") as raw:
            assert raw.list_offset("t", 0, -1) == 1
    alone = run("serve", "--data", str(tmp_path / "0"), "--node-id", "0", "--listen", "127.0.0.1:0")
    assert alone.returncode != 0
    assert "it belongs to a cluster of the nodes [0, 1]; start it with --peers" in alone.stderr
    assert "Traceback" not in alone.stderr


def test_check_accepts_an_intact_directory_and_names_damaged_files(broker: BrokerProcess) -> None:
    for _ in range(2):  # later writes record that the earlier ones were flushed
        produce(broker.address, [b"v" * 1000 for _ in range(10)])
    broker.sigterm()
    good = run("check", str(broker.data))
    assert good.returncode == 0, good.stdout + good.stderr
    (segment,) = broker.range_directories("t")[0].glob("*.seg")
    content = bytearray(segment.read_bytes())
    content[6000] ^= 0x40
    segment.write_bytes(content)
    bad = run("check", str(broker.data))
    assert bad.returncode == 1
    assert segment.name in bad.stdout
    assert segment.read_bytes() == bytes(content), "check changes nothing"


def test_check_reports_a_missing_directory(tmp_path: Path) -> None:
    missing = run("check", str(tmp_path / "nothing"))
    assert missing.returncode != 0
    assert "Traceback" not in missing.stderr


def test_help_lists_every_command() -> None:
    text = run("--help").stdout
    assert "serve" in text
    assert "check" in text
    assert "HOST:PORT" in run("serve", "--help").stdout


def test_the_command_line_imports_message_schemas_lazily() -> None:
    """The message schemas dominate startup time, and import a testing library unless `serve` blocks it first."""
    check = (
        "import sys, broker.cli.main; print(sorted({'kio', 'hypothesis', 'asyncio'} & sys.modules.keys()))"
    )
    found = subprocess.run(
        [sys.executable, "-c", check], cwd=CHECKOUT, capture_output=True, text=True, check=True
    )
    assert found.stdout.strip() == "[]"


def test_serve_does_not_import_package_metadata() -> None:
    program = (
        "import sys; from broker.cli.lean_imports import avoid_unused_imports; avoid_unused_imports()\n"
        "import broker.app.serve; print('importlib.metadata' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"


def test_a_single_broker_imports_no_peer_networking() -> None:
    """Importing unused modules would slow down every start."""
    program = (
        "import sys; import broker.cli.main, broker.app.serve\n"
        "print([name for name in sys.modules if name.startswith(('raftish.net.transport', 'broker.app.peer_'))])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
