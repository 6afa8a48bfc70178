"""`sealog dump`: prints the files of a data directory, or copies of them. It is read-only and needs no broker."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click

from broker.cli.dump import metadata_files, segment_files, text_output
from broker.cli.dump.segment_files import Item, Outcomes, Wanted
from broker.cli.offline.stopped_node import Metadata, is_cluster_node
from broker.replicas.raft.raft_log import CorruptRaftLog
from storage.io.disk import Disk
from storage.io.real_disk import RealDisk
from storage.segment.format import SIDECAR_SUFFIX, parse_name
from storage.segment.scan import ScannedEntry
from txn.store import MetaStoreError, frames

_SEGMENT_MAGIC = b"SEALOGSG"
_SIDECAR_MAGIC = b"SEALOGST"
_TOPIC_FOLDER = re.compile(r"(.+)\.[0-9a-f]{32}")
_METADATA_FILE = re.compile(r"(log|snapshot)-\d{10}")


@click.command()
@click.argument("paths", metavar="FILE|DIR/TOPIC|DIR/metadata...", nargs=-1, required=True)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line, with all fields.")
@click.option("--records", is_flag=True, help="Also print the records of each batch.")
@click.option("--partition", metavar="P", type=click.IntRange(min=0), help="Print only this partition.")
@click.option(
    "--from-offset", metavar="N", type=click.IntRange(min=0), default=0, help="Start at this offset."
)
@click.option("--limit", metavar="N", type=click.IntRange(min=0), help="Print at most N batches.")
def dump(
    paths: tuple[str, ...],
    as_json: bool,
    records: bool,
    partition: int | None,
    from_offset: int,
    limit: int | None,
) -> None:
    """Print segment files, sidecars and metadata store files. Exits with 1 if one is damaged.

    DIR is a data directory. This also works on the files of a running broker, and on a file that was copied
    elsewhere.
    """
    wanted = Wanted(partition, from_offset, limit, records)
    damaged = False
    for path in [file for given in paths for file in _files(Path(given))]:
        try:
            for item in _items(path, wanted):
                shown = json.dumps(item, ensure_ascii=True) if as_json else text_output.line(item)
                problem = item["kind"] == "problem"
                damaged = damaged or (problem and item["damaged"])
                click.echo(shown, err=problem and not as_json)
        except BrokenPipeError:
            raise  # The reader closed the pipe, which is not an error of the file.
        except OSError as error:
            raise click.ClickException(f"{path}: {error.strerror or error}") from error
    if damaged:
        raise SystemExit(1)


def _files(given: Path) -> list[Path]:
    """Expand a path into files. Segments are sorted by id, so parents come before children."""
    folder = given
    if given.is_file():
        return [given]
    if not given.exists():
        topics = given.parent / "topics"
        named = [
            one
            for one in (topics.iterdir() if topics.is_dir() else ())
            if (match := _TOPIC_FOLDER.fullmatch(one.name)) is not None and match[1] == given.name
        ]
        if not named:
            raise click.ClickException(f"{given} is neither a file nor a topic in a data directory")
        folder = named[0]
    found = []
    for one in sorted(folder.iterdir()):
        parsed = parse_name(one.name)
        segment = parsed is not None and parsed.suffix == ".seg"
        if segment or _METADATA_FILE.fullmatch(one.name):
            found.append(one)
    if not found:
        raise click.ClickException(f"{given} has no segments")
    return found


def _items(path: Path, wanted: Wanted) -> Iterator[Item]:
    disk = RealDisk(str(path.parent), lambda callback, *args: callback(*args), make=False)
    file = disk.open_readonly(path.name)
    try:
        magic = file.pread(8, 0)
        if magic == _SIDECAR_MAGIC or path.name.endswith(SIDECAR_SUFFIX):
            items = segment_files.dump_sidecar(path.name, file.pread(file.size(), 0))
        elif magic == frames.FILE_MAGIC or _METADATA_FILE.fullmatch(path.name):
            items = metadata_files.dump_metadata_file(disk, path.name)
        else:
            items = segment_files.dump_segment(disk, path.name, wanted, _outcomes(path))
    finally:
        file.close()
    for item in items:
        if item["kind"] == "segment" and item["topic"] is None:
            item["topic"] = _topic(path)
        if "path" in item:
            item["path"] = str(path.parent / item["path"])
        yield item


@cache
def _of_cluster(root: Path) -> Metadata | None:
    """Load a cluster node's metadata from its log. Returns None for a single broker, or if it is unreadable."""
    disk: Disk = RealDisk(str(root), lambda callback, *args: callback(*args), make=False)
    if not is_cluster_node(disk):
        return None
    try:
        return Metadata(disk)
    except (CorruptRaftLog, MetaStoreError, ValueError, TypeError, OSError):
        return None


def _topic(path: Path) -> str | None:
    """Return the topic of the range whose directory holds the segment."""
    folder = path.resolve().parent
    metadata = _of_cluster(folder.parent.parent)
    record = metadata.ranges.get(int(folder.name)) if metadata is not None and folder.name.isdigit() else None
    return record.topic if record is not None else None


def _outcomes(path: Path) -> Outcomes:
    """Return the outcome lookup for a file, if it is in a data directory. The metadata is read at most once."""
    root = path.resolve().parent.parent.parent
    metadata = _of_cluster(root)
    if metadata is not None:
        return metadata_files.outcomes_by(metadata.records)
    if not (root / "metadata").is_dir():
        return metadata_files.no_outcomes
    disk: Disk = RealDisk(str(root), lambda callback, *args: callback(*args), make=False)
    known: list[Outcomes] = []

    def outcome(entry: ScannedEntry, segment_id: int) -> str:
        if not known:
            known.append(metadata_files.outcomes_of(disk, "metadata"))
        return known[0](entry, segment_id)

    return outcome
