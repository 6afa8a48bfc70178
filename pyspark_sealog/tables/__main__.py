"""`python -m pyspark_sealog.tables`: keeps a topic as a table. See docs/guides/tables.md."""

from __future__ import annotations

import json
import os
import sys
import time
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
from pyspark_sealog.tables.job import JobSettings, TableJob
from pyspark_sealog.tables.rows import FORMATS, Format
from pyspark_sealog.tables.table import Table, is_location
from wire.errors import KafkaError
from wire.schemas.errors import FormatError

TABLE_FORMATS: Final[dict[str, type[DeltaTable | IcebergTable]]] = {
    "delta": DeltaTable,
    "iceberg": IcebergTable,
}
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


def _table(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    if text is None or not is_location(text):
        return text
    return text.rstrip("/") if urlsplit(text).scheme else os.path.abspath(text)


@click.command(context_settings={"show_default": True})
@click.option("--topic", required=True, help="The topic to read.")
@click.option(
    "--table", required=True, callback=_table, help="A path or URI (with a /), or a name in a catalog."
)
@click.option("--format", "table_format", type=click.Choice(list(TABLE_FORMATS)), default="delta")
@click.option("--bootstrap-server", default="127.0.0.1:9092", help="Comma-separated HOST:PORT.")
@click.option(
    "--mode",
    type=click.Choice(["append", "upsert"]),
    default="append",
    help="One row per record, or per key.",
)
@click.option(
    "--key-format", type=click.Choice(FORMATS), help="[default: json with --key-schema, else binary]"
)
@click.option(
    "--value-format", type=click.Choice(FORMATS), help="[default: json with --value-schema, else binary]"
)
@click.option("--key-schema", metavar="DDL", help="The fields of JSON keys.")
@click.option(
    "--value-schema", metavar="DDL", help="The fields of JSON values, as in 'id bigint, name string'."
)
@click.option("--schema-registry", metavar="URL", help="The schema registry, for avro and protobuf.")
@click.option(
    "--dead-letter-table", callback=_table, help="For undecodable records.  [default: TABLE_dead_letters]"
)
@click.option("--once", is_flag=True, help="Exit when the table has caught up.")
@click.option(
    "--interval", type=click.FloatRange(0), default=30.0, help="Seconds between checks for new records."
)
@click.option(
    "--max-offsets-per-batch", type=click.IntRange(1), default=1_000_000, help="The size of one commit."
)
@click.option(
    "--compact-every", type=click.IntRange(0), default=20, help="Batches between compactions; 0 for never."
)
@click.option(
    "--starting-offsets", metavar="JSON", callback=_offsets, help="Where a table without a position starts."
)
@click.option("--master", help="The Spark master.  [default: Spark's own]")
@click.option(
    "--option", multiple=True, metavar="NAME=VALUE", callback=_pairs, help="An option of the source."
)
@click.option("--conf", multiple=True, metavar="NAME=VALUE", callback=_pairs, help="A Spark setting.")
def main(**flags: Any) -> None:
    """Keep a topic as a Delta Lake or Apache Iceberg table, with every committed record exactly once.

    The job can be killed at any time. It continues from the offsets that it stores in the table. Needs Java 17+.
    """
    try:
        _run(flags)
    except (SealogError, FormatError, KafkaError, PySparkException, Py4JError) as error:
        lines = [
            line for line in str(error).splitlines() if not line.startswith("\tat ")
        ]  # Java's stack frames
        raise click.ClickException("\n".join(lines)) from error


def _run(flags: Mapping[str, Any]) -> None:
    settings = _job_settings(flags)
    table_class = TABLE_FORMATS[flags["table_format"]]
    dead_letter_table = flags["dead_letter_table"] or f"{flags['table']}_dead_letters"
    if dead_letter_table == flags["table"]:
        raise OptionError("--dead-letter-table must differ from --table")
    conf = {"spark.app.name": f"sealog table of {settings.topic}", "spark.ui.showConsoleProgress": "false"}
    conf |= flags["conf"] | ({"spark.master": flags["master"]} if flags["master"] else {})
    # Under spark-submit, the JVM is already running with the jars that were given there.
    if "PYSPARK_GATEWAY_PORT" in os.environ:
        conf.setdefault("spark.jars.packages", "")
    elif conf.get("spark.master", "local").startswith("local"):
        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    spark = SparkSession.builder.config(
        map={**session_settings(table_class, conf, pyspark.__version__)}
    ).getOrCreate()
    try:
        job = TableJob(
            spark, settings, table_class(spark, flags["table"]), table_class(spark, dead_letter_table)
        )
        reported = False
        while True:
            for progress in job.catch_up():
                reported = True
                click.echo(
                    f"batch {progress.position.batch}: {progress.records:,} records, "
                    f"{progress.dead_letters:,} dead letters, lag {progress.lag:,}"
                )
            if not reported:
                reported = True
                click.echo("no new records, lag 0")
            if flags["once"]:
                return
            time.sleep(flags["interval"])
    finally:
        spark.stop()


def _job_settings(flags: Mapping[str, Any]) -> JobSettings:
    def format_of(side: str) -> Format:
        schema = flags[f"{side}_schema"]
        return Format(flags[f"{side}_format"] or ("json" if schema else "binary"), schema)

    options = {"kafka.bootstrap.servers": flags["bootstrap_server"]}
    if flags["schema_registry"]:
        options["schema.registry.url"] = flags["schema_registry"]
    return JobSettings(
        topic=flags["topic"],
        options=options | flags["option"],
        mode=flags["mode"],
        key=format_of("key"),
        value=format_of("value"),
        max_offsets_per_batch=flags["max_offsets_per_batch"],
        compact_every=flags["compact_every"],
        starting_offsets=flags["starting_offsets"],
    )


if __name__ == "__main__":
    main()
