"""`python -m pyspark_sealog.tables`: keeps topics as tables. See docs/guides/tables.md."""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

import click
import pyspark
from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from pyspark_sealog.errors import OptionError, SealogError
from pyspark_sealog.tables.delta import DeltaTable
from pyspark_sealog.tables.iceberg import IcebergTable
from pyspark_sealog.tables.job import TableJob
from pyspark_sealog.tables.settings import (
    DEFAULT_DELETE_RETENTION_HOURS,
    FORMATS,
    MODES,
    Format,
    TableSettings,
)
from pyspark_sealog.tables.table import Table, is_location
from pyspark_sealog.tables.writer import DEAD_LETTERS_SUFFIX, DELETES_SUFFIX, Progress, TableWriter
from wire.errors import KafkaError
from wire.schemas.errors import FormatError

TABLE_FORMATS: Final[dict[str, type[DeltaTable | IcebergTable]]] = {
    "delta": DeltaTable,
    "iceberg": IcebergTable,
}
_PER_TOPIC: Final = (
    "table",
    "dead_letter_table",
    "mode",
    "key_format",
    "value_format",
    "key_schema",
    "value_schema",
)
_SPARKS_OWN_GROUPS: Final = (
    *(
        "org.apache.hadoop",
        "org.apache.parquet",
        "org.apache.logging.log4j",
        "org.slf4j",
        "org.roaringbitmap",
    ),
    *(
        "com.fasterxml.jackson.core",
        "com.fasterxml.jackson.datatype",
        "com.google.code.findbugs",
        "javax.annotation",
    ),
)
"""Dependencies of the runtimes that Spark already has. Downloading them would also fail for many users of Maven,
because Spark gives up on a library of which ~/.m2 has the POM but not the jar."""
_UNAVAILABLE_GROUPS: Final = {DeltaTable.packages["4.3"]: ("io.unitycatalog",)}
"""Delta Lake 4.5.0 depends on a Unity Catalog client that Maven Central lacks. The job works without it."""


def session_settings(table_class: type[Table], conf: Mapping[str, str], spark_version: str) -> dict[str, str]:
    """Return Spark's settings for a table format. Unless `conf` names jars, Spark downloads the format's runtime.

    Raises:
        OptionError: No runtime is known for this version of Spark.
    """
    settings = table_class.session_settings | dict(conf)
    if "spark.jars" not in conf and "spark.jars.packages" not in conf:
        package = table_class.packages.get(".".join(spark_version.split(".")[:2]))
        if package is None:
            raise OptionError(
                f"--format {table_class.provider} needs PySpark {' or '.join(table_class.packages)}, but this is "
                f"{spark_version}. Install that version, or name a runtime with --conf spark.jars.packages=..."
            )
        settings["spark.jars.packages"] = package
        excluded = (*_SPARKS_OWN_GROUPS, *_UNAVAILABLE_GROUPS.get(package, ()))
        settings.setdefault("spark.jars.excludes", ",".join(f"{group}:*" for group in excluded))
    return settings


def _pairs(_context: click.Context, _parameter: click.Parameter, items: tuple[str, ...]) -> dict[str, str]:
    if not all("=" in item for item in items):
        raise click.BadParameter("expected NAME=VALUE")
    return dict(item.split("=", 1) for item in items)


def _offsets(_context: click.Context, _parameter: click.Parameter, text: str | None) -> dict[int, int] | None:
    if text is None:
        return None
    try:
        offsets = {int(index): int(offset) for index, offset in json.loads(text).items()}
    except (ValueError, TypeError, AttributeError):
        offsets = {}
    if not offsets or min(offsets.values()) < 0:
        raise click.BadParameter('expected an offset for each partition, as in {"0": 23, "1": 0}')
    return offsets


def _tables(_context: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]) -> list[str]:
    return [
        os.path.abspath(text) if is_location(text) and not urlsplit(text).scheme else text.rstrip("/")
        for text in texts
    ]


@click.command(context_settings={"show_default": True})
@click.option("--topic", required=True, multiple=True, help="A topic to read. Repeat it for several tables.")
@click.option(
    "--table",
    required=True,
    multiple=True,
    callback=_tables,
    help="A path or URI (with a /), or a name in a catalog. {topic} stands for the topic's name.",
)
@click.option("--format", "table_format", type=click.Choice(list(TABLE_FORMATS)), default="delta")
@click.option("--bootstrap-server", default="127.0.0.1:9092", help="Comma-separated HOST:PORT.")
@click.option(
    "--mode",
    type=click.Choice(MODES),
    multiple=True,
    help="One row per record, per key, or per row of Debezium's source table.  [default: append]",
)
@click.option(
    "--key-format",
    type=click.Choice(FORMATS),
    multiple=True,
    help="[default: json with --key-schema, the values' format in cdc mode, else binary]",
)
@click.option(
    "--value-format",
    type=click.Choice(FORMATS),
    multiple=True,
    help="[default: json with --value-schema, else binary]",
)
@click.option("--key-schema", metavar="DDL", multiple=True, help="The fields of JSON keys.")
@click.option(
    "--value-schema",
    metavar="DDL",
    multiple=True,
    help="The fields of JSON values, as in 'id bigint, name string'.",
)
@click.option("--schema-registry", metavar="URL", help="The schema registry, for avro and protobuf.")
@click.option("--mixed-types", is_flag=True, help="Accept unrelated record types, with a column for each.")
@click.option("--rewrite/--no-rewrite", default=True, help="Rewrite the table if a change of type needs it.")
@click.option("--reject-schema", metavar="ID", type=int, multiple=True, help="Make its records dead letters.")
@click.option(
    "--dead-letter-table",
    multiple=True,
    callback=_tables,
    help="For invalid records.  [default: TABLE_dead_letters]",
)
@click.option(
    "--max-dead-letter-percent",
    type=click.FloatRange(0, 100),
    default=100.0,
    help="Stop before a batch with a higher share of invalid records.",
)
@click.option(
    "--replay-dead-letters",
    is_flag=True,
    help="Catch up, move the dead letters that are valid now into the table, and exit.",
)
@click.option(
    "--delete-retention-hours",
    type=click.FloatRange(0),
    default=DEFAULT_DELETE_RETENTION_HOURS,
    help="How long a deleted key is protected from older records.",
)
@click.option(
    "--ignore-truncates", is_flag=True, help="In cdc mode, skip truncate events instead of stopping."
)
@click.option("--once", is_flag=True, help="Exit when the table has caught up.")
@click.option(
    "--interval", type=click.FloatRange(0), default=30.0, help="Seconds between checks for new records."
)
@click.option(
    "--max-offsets-per-batch",
    type=click.IntRange(1),
    help="Limit the size of a commit. Versions can then hold parts of transactions.",
)
@click.option(
    "--compact-every", type=click.IntRange(0), default=20, help="Batches between compactions; 0 for never."
)
@click.option(
    "--starting-offsets", metavar="JSON", callback=_offsets, help="Where a table without a position starts."
)
@click.option("--master", help="The Spark master, or sc://HOST for Spark Connect.  [default: Spark's own]")
@click.option(
    "--option", multiple=True, metavar="NAME=VALUE", callback=_pairs, help="An option of the source."
)
@click.option("--conf", multiple=True, metavar="NAME=VALUE", callback=_pairs, help="A Spark setting.")
def main(**flags: Any) -> None:
    """Keep topics as Delta Lake or Apache Iceberg tables, with every committed record exactly once.

    The job can be killed at any time. It continues from the offsets that it stores in the table. Needs Java 17+.

    With several topics, give the flags for tables, modes, formats and schemas once for all, or once per --topic.
    """
    try:
        _run(flags)
    except (SealogError, FormatError, KafkaError, PySparkException, Py4JError) as error:
        lines = [
            line for line in str(error).splitlines() if not line.startswith("\tat ")
        ]  # Java's stack frames
        raise click.ClickException("\n".join(lines)) from error


def _run(flags: Mapping[str, Any]) -> None:
    topics = _flags_by_topic(flags)
    settings = [_table_settings(one) for one in topics]
    table_class = TABLE_FORMATS[flags["table_format"]]
    spark = _session(flags, table_class)
    try:
        writers = []
        for one, of_table in zip(topics, settings, strict=True):
            dead_letters = table_class(spark, one["dead_letter_table"]) if one["dead_letter_table"] else None
            writers.append(TableWriter(of_table, table_class(spark, one["table"]), dead_letters))
        job, reported = TableJob(*writers), False
        while True:
            for progress in job.catch_up():
                reported = True
                click.echo(_describe(progress))
            if not reported:
                reported = True
                click.echo("no new records, lag 0")
            if flags["once"] or flags["replay_dead_letters"]:
                break
            time.sleep(flags["interval"])
        if flags["replay_dead_letters"]:
            for writer in writers:
                position, moved, left, _ = writer.replay_dead_letters()
                click.echo(f"{position.topic}: {moved:,} dead letters replayed, {left:,} remain")
    finally:
        spark.stop()


def _describe(progress: Progress) -> str:
    position, records, dead, lag = progress
    share = f" ({100 * dead / (records + dead):.3g} %)" if dead else ""
    return (
        f"{position.topic} batch {position.batch}: {records:,} records, {dead:,} dead letters{share}, lag {lag:,}"
        + ("" if position.snapshot else ", between snapshots")
    )


def _session(flags: Mapping[str, Any], table_class: type[Table]) -> SparkSession:
    master = flags["master"] or flags["conf"].get("spark.remote") or os.environ.get("SPARK_REMOTE", "")
    if master.startswith("sc://"):  # The server has chosen its jars and extensions.
        return SparkSession.builder.config(map=flags["conf"] | {"spark.remote": master}).getOrCreate()
    conf = {
        "spark.app.name": f"sealog tables of {', '.join(flags['topic'])}",
        "spark.ui.showConsoleProgress": "false",
    }
    conf |= flags["conf"] | ({"spark.master": flags["master"]} if flags["master"] else {})
    # Under spark-submit, the JVM is already running with the jars that were given there.
    if "PYSPARK_GATEWAY_PORT" in os.environ:
        conf.setdefault("spark.jars.packages", "")
    elif conf.get("spark.master", "local").startswith("local"):
        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    return SparkSession.builder.config(
        map={**session_settings(table_class, conf, pyspark.__version__)}
    ).getOrCreate()


def _flags_by_topic(flags: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the flags once per topic, with one value or None for each of `_PER_TOPIC`."""
    topics = [{**flags, "topic": topic} for topic in flags["topic"]]
    if flags["starting_offsets"] and len(topics) > 1:
        raise OptionError("--starting-offsets needs a run with only that --topic")
    for name in _PER_TOPIC:
        values = flags[name] or [""]
        if len(values) not in (1, len(topics)):
            raise OptionError(f"give --{name.replace('_', '-')} once, or once per --topic")
        for one, value in zip(topics, itertools.cycle(values)):
            one[name] = value.replace("{topic}", one["topic"]) or None
    tables = Counter(
        table
        for one in topics
        for table in (
            one["table"],
            one["table"] + DELETES_SUFFIX,
            one["dead_letter_table"] or one["table"] + DEAD_LETTERS_SUFFIX,
        )
    )
    for table, uses in tables.items():
        if uses > 1:
            raise OptionError(
                f"{table} is used twice: each topic needs its own --table and --dead-letter-table"
            )
    return topics


def _table_settings(flags: Mapping[str, Any]) -> TableSettings:
    def format_of(side: str, default: str) -> Format:
        schema = flags[f"{side}_schema"]
        return Format(flags[f"{side}_format"] or ("json" if schema else default), schema)

    options = {"kafka.bootstrap.servers": flags["bootstrap_server"]}
    if flags["schema_registry"]:
        options["schema.registry.url"] = flags["schema_registry"]
    value = format_of("value", "binary")
    return TableSettings(
        topic=flags["topic"],
        options=options | flags["option"],
        mode=flags["mode"] or "append",
        key=format_of("key", value.name if flags["mode"] == "cdc" and value.is_self_describing else "binary"),
        value=value,
        max_offsets_per_batch=flags["max_offsets_per_batch"] or 0,
        compact_every=flags["compact_every"],
        starting_offsets=flags["starting_offsets"],
        max_dead_letter_percent=flags["max_dead_letter_percent"],
        delete_retention_hours=flags["delete_retention_hours"],
        rejected_schemas=flags["reject_schema"],
        mixed_types=flags["mixed_types"],
        rewrite=flags["rewrite"],
        ignore_truncates=flags["ignore_truncates"],
    )


if __name__ == "__main__":
    main()
