"""`sealog dump`: prints the files of a data directory, or copies of them. It is read-only and needs no broker."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click

from broker.cli.dump import segment_files, text_output
from broker.cli.dump.range_outcomes import RangeOutcomes
from broker.cli.dump.segment_files import Item, Outcomes, Wanted
from broker.cli.offline.stopped_node import Metadata, open_directory
from broker.config.topic_names import SHARDS_TOPIC
from broker.metadata.data_directory import has_marker
from broker.metadata.records import directory
from storage.segment.format import SIDECAR_SUFFIX, CorruptLog, parse_name

_SIDECAR_MAGIC = b"SEALOGST"
_METADATA = "metadata"
"""DIR/metadata stands for the cluster metadata, as of the end of its log."""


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
    """Print segment files, sidecars and the cluster metadata. Exits with 1 if one is damaged.

    DIR is a data directory. This also works on the files of a running broker, and on a file that was copied
    elsewhere. DIR/__coordinator_shards with --records shows the records of transactions and consumer groups.
    """
    wanted = Wanted(partition, from_offset, limit, records)
    damaged = False
    _range_outcomes.cache_clear()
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
    if given.is_file():
        return [given]
    folders = [given]
    if not given.exists():
        metadata = _metadata(given.parent.resolve())
        if metadata is not None and given.name == _METADATA:
            return [given]
        ranges = metadata.ranges if metadata is not None else {}
        folders = [
            given.parent / directory(group) for group, one in ranges.items() if one.topic == given.name
        ]
        if not folders:
            raise click.ClickException(f"{given} is neither a file nor a topic in a data directory")
    # The children of a split have links to the same files.
    by_name = {one.name: one for folder in sorted(folders, reverse=True) for one in folder.glob("*")}
    found = [
        path
        for name, path in sorted(by_name.items())
        if (parsed := parse_name(name)) is not None and parsed.suffix == ".seg"
    ]
    if not found:
        raise click.ClickException(f"{given} has no segments")
    return found


def _items(path: Path, wanted: Wanted) -> Iterator[Item]:
    if not path.exists() and (metadata := _metadata(path.parent.resolve())) is not None:
        yield from segment_files.dump_metadata(metadata.records, metadata.last_index)
        return
    disk = open_directory(path.parent)
    file = disk.open_readonly(path.name)
    try:
        magic = file.pread(8, 0)
        if magic == _SIDECAR_MAGIC or path.name.endswith(SIDECAR_SUFFIX):
            items = segment_files.dump_sidecar(path.name, file.pread(file.size(), 0))
        else:
            items = segment_files.dump_segment(
                disk,
                path.name,
                wanted,
                _outcomes(path),
                of_shards=wanted.records and _topic(path) == SHARDS_TOPIC,
            )
    finally:
        file.close()
    for item in items:
        if item["kind"] == "segment" and item["topic"] is None:
            item["topic"] = _topic(path)
        if "path" in item:
            item["path"] = str(path.parent / item["path"])
        yield item


@cache
def _metadata(root: Path) -> Metadata | None:
    """Load a node's metadata from its log. Returns None if it is unreadable, or `root` is no data directory."""
    if not root.is_dir():
        return None
    disk = open_directory(root)
    if not has_marker(disk):
        return None
    try:
        return Metadata(disk)
    except (CorruptLog, OSError):
        return None


def _topic(path: Path) -> str | None:
    """Return the topic of the range whose directory holds the segment."""
    folder = path.resolve().parent
    metadata = _metadata(folder.parent.parent)
    record = metadata.ranges.get(int(folder.name)) if metadata is not None and folder.name.isdigit() else None
    return record.topic if record is not None else None


def _outcomes(path: Path) -> Outcomes:
    """Return the outcome lookup for a segment file. Its directory is scanned at the first lookup."""
    resolved = path.resolve()
    return lambda entry: _range_outcomes(resolved.parent).of(resolved.name, entry)


@cache
def _range_outcomes(folder: Path) -> RangeOutcomes:
    return RangeOutcomes(open_directory(folder))
