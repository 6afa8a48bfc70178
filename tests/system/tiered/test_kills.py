"""SIGKILL of a broker or of MinIO at each step of an upload loses nothing, and leaves a readable bucket."""

from pathlib import Path

import pytest

from bench.systems.minio import MinioProcess
from storage.tiered.reader import RemoteLog, download
from tests.system.tiered.deployment import PARTITIONS, Deployment, Row, wait_until
from wire.records.encoding import iterate_records

STEPS = {
    "segment": r"^PUT .*/segments/.*\.log",
    "verification": r"^GET .*/segments/.*\.log",
    "index": r"^PUT .*/segments/.*\.json",
    "manifest": r"^PUT .*/manifests/",
    "commit": r"^PUT .*/commits/",
}
TOPIC = "orders"


def committed_in_bucket(deployment: Deployment) -> list[Row]:
    manifest = deployment.manifest(TOPIC)
    assert manifest is not None
    log = RemoteLog(deployment.store, manifest)
    return [
        Row(partition, batch.base_offset + delta, int(record.value))
        for partition in range(PARTITIONS)
        for entry, extent in log.segments(partition)
        for found in download(
            log.store, log.directory, entry.name, partition, extent.start, extent.end, committed=True
        )
        for batch in found.batches
        for delta, record in enumerate(iterate_records(bytes(batch.data)))
    ]


def child_processes(pid: int) -> list[Path]:
    files = Path(f"/proc/{pid}/task/{pid}").glob("children")
    return [Path("/proc") / child for file in files for child in file.read_text().split()]


def is_running(process: Path) -> bool:
    try:
        return (process / "stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill_leader(deployment: Deployment) -> None:
    node = deployment.cluster.nodes[deployment.leader(TOPIC, 0)]
    children = child_processes(node.process.pid)
    node.sigkill()
    deployment.gate.release()
    wait_until("the broker's child processes have exited", lambda: not any(map(is_running, children)))


def soak(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("nodes", "kills"),
    [
        (1, [("broker", "segment"), ("store", "manifest")]),
        (3, [("store", "segment"), ("broker", "commit")]),
        *(
            soak(nodes, [(victim, step) for step in STEPS])
            for nodes in (1, 3)
            for victim in ("broker", "store")
        ),
    ],
    ids=lambda value: "+".join(map("@".join, value)) if isinstance(value, list) else f"{value} nodes",
)
def test_a_kill_during_an_upload_loses_nothing(
    nodes: int, kills: list[tuple[str, str]], minio: MinioProcess, tmp_path: Path
) -> None:
    committed: list[Row] = []
    aborted: list[Row] = []

    def write() -> None:
        first = len(committed) + len(aborted)
        for rows, written in zip(
            (committed, aborted), deployment.write(TOPIC, range(first, first + 180)), strict=True
        ):
            rows.extend(written)

    with Deployment(tmp_path, nodes, minio) as deployment:
        deployment.create(TOPIC)
        for victim, step in kills:
            deployment.gate.hold(STEPS[step])
            write()
            deployment.gate.wait_until_reached()
            if victim == "broker":
                kill_leader(deployment)
                deployment.start()
            else:
                minio.sigkill()
                deployment.gate.release()
                write()  # Producers do not notice the outage.
                minio.start()
        write()
        deployment.upload_all(TOPIC, committed + aborted)
        assert committed_in_bucket(deployment) == sorted(committed)
        assert deployment.consume(TOPIC) == sorted(committed)
        assert deployment.consume(TOPIC, committed=False) == sorted(committed + aborted)
