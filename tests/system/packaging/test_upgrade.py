"""This release opens the data directories of every release, and refuses formats that it does not know."""

from __future__ import annotations

import json
import tarfile
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from broker.cli.main import main
from broker.metadata import data_directory
from raftish.net.handshake import SUPPORTED
from tests.support.broker_process import CHECKOUT
from tests.support.sim.disk import SimDisk
from tests.system.operations.site import TIMEOUT_S, until
from tests.system.packaging import data_fixtures as fixtures

ARCHIVES = sorted(fixtures.DATA.glob("*.tar.xz"))
VERSION = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["version"]


def sealog(*words: object) -> Result:
    return CliRunner().invoke(main, list(map(str, words)), catch_exceptions=False)


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 added filters.
        files.extractall(directory)


def test_this_release_has_its_archives_and_its_row_in_the_guide() -> None:
    assert {f"{VERSION}-{mode}.tar.xz" for mode in fixtures.MODES} <= {one.name for one in ARCHIVES}
    row = f"| {VERSION} | {data_directory.FORMAT_VERSION} | {SUPPORTED[0]} to {SUPPORTED[1]} |"
    assert row in (CHECKOUT / "docs/operations/upgrading.md").read_text()


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
def test_the_data_of_a_release_is_served_and_can_be_extended(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    expected = json.loads((tmp_path / "expected.json").read_text())
    for directory in tmp_path.glob("[0-9]"):
        checked = sealog("check", directory)
        assert checked.exit_code == 0, checked.output

    with fixtures.brokers(tmp_path, "cluster" if "cluster" in archive.name else "single") as bootstrap:
        producer = fixtures.transactional_producer(bootstrap, fixtures.UNFINISHED)
        producer.begin_transaction()
        fixtures.write(producer, "after the upgrade")
        producer.commit_transaction(TIMEOUT_S)

        def new_records() -> list[list[object]]:
            return [one for one in fixtures.read(bootstrap, "orders") if one[3] == "after the upgrade"]

        until(lambda: len(new_records()) == fixtures.PARTITIONS["orders"], "the new records")
        expected["records"]["orders"] = sorted(expected["records"]["orders"] + new_records())
        assert fixtures.observe(bootstrap) == expected


@pytest.mark.parametrize(
    ("name", "marker", "message"),
    [
        ("SEALOG", "sealog format 99 node 1", "format 99, but this release reads format 4. A newer release"),
        ("SEALOG", "sealog format 1", "format 1, but this release reads format 4. It cannot be converted"),
        ("SEALOG", "sealog format 3 node 1", "format 3, but this release reads format 4. It cannot be"),
        ("CLUSTER", "sealog cluster of ranges format 2 node 1", "format 2, but this release reads format 4"),
    ],
)
def test_another_format_is_refused_by_the_broker_and_the_tools(
    name: str, marker: str, message: str, tmp_path: Path
) -> None:
    disk = SimDisk()
    disk.replace(name, marker.encode())
    with pytest.raises(data_directory.ForeignDataDirectory, match=message):
        data_directory.claim(disk, 1)
    assert disk.list("") == [name]

    (tmp_path / name).write_text(marker)
    for result in (sealog("check", tmp_path), sealog("cluster", "recover-unsafe", "--data", tmp_path)):
        assert result.exit_code == 1
        assert message in result.output


def test_the_directory_of_another_node_is_refused() -> None:
    disk = SimDisk()
    data_directory.claim(disk, 1)
    with pytest.raises(data_directory.ForeignDataDirectory, match="belongs to node 1, but this is node 2"):
        data_directory.claim(disk, 2)


def test_check_refuses_a_directory_without_data(tmp_path: Path) -> None:
    result = sealog("check", tmp_path)
    assert result.exit_code == 1
    assert "not a sealog data directory" in result.output
