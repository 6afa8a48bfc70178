"""Debezium captures a PostgreSQL table, in Connect's JSON and in Avro. The job's two tables equal that table."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from broker.testing.ports import free_port
from tests.support.broker_process import BrokerProcess
from tests.support.postgres import Postgres, postgres
from tests.support.schema_registry import apicurio_registry
from tests.system.spark.harness.jars import TABLE_FORMAT, runtime_setting
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.session import spark_environment
from tests.system.spark.tables.jobs import run_command
from tests.system.spark.tables.readers import read_table
from tests.system.tools.harness import Jvm, libraries

TOPICS = ("json.public.accounts", "avro.public.accounts")
CREATE = """
    CREATE TABLE accounts (
        id int PRIMARY KEY, name text, balance numeric(10, 2), rate numeric, opened date, seen timestamptz
    );
    INSERT INTO accounts
    SELECT n, 'é' || n, n * -1.25, trim_scale(n / 7.0), '2024-02-29', now() FROM generate_series(1, 20) n
"""
CHANGE = """
    INSERT INTO accounts VALUES (21, NULL, 0, 1, '10000-01-01', '10000-01-01 00:00:00.5+00');
    UPDATE accounts SET balance = balance + 1, name = NULL WHERE id % 3 = 0;
    DELETE FROM accounts WHERE id % 5 = 0;
    UPDATE accounts SET id = 100 WHERE id = 1;
    ALTER TABLE accounts ADD COLUMN closed timestamp, ALTER COLUMN balance TYPE numeric(12, 2);
    UPDATE accounts SET closed = now(), balance = 1234567890.12 WHERE id = 2;
    INSERT INTO accounts (id, name) VALUES (5, 'the last change')
"""


def debezium(bootstrap: str, database: Postgres, registry: str, folder: Path) -> Jvm:
    """Start a Connect worker with a connector for each format. The one for JSON writes no tombstones."""
    worker = {
        "bootstrap.servers": bootstrap,
        "listeners": f"http://127.0.0.1:{free_port()}",
        "offset.storage.file.filename": folder / "offsets",
        "plugin.discovery": "service_load",
    }
    connectors = {
        name: {
            **dict.fromkeys(("name", "topic.prefix", "slot.name", "publication.name"), name),
            **dict.fromkeys(("database.user", "database.dbname"), "postgres"),
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.hostname": "127.0.0.1",
            "database.port": database.port,
            "plugin.name": "pgoutput",
            "tombstones.on.delete": name == "avro",
        }
        for name in ("json", "avro")
    }
    for converter in ("key.converter", "value.converter"):
        worker[converter] = "org.apache.kafka.connect.json.JsonConverter"
        connectors["avro"] |= {
            converter: "io.apicurio.registry.utils.converter.AvroConverter",
            f"{converter}.apicurio.registry.url": registry.replace("ccompat/v6", "registry/v2"),
            f"{converter}.apicurio.registry.auto-register": "true",
            f"{converter}.apicurio.registry.as-confluent": "true",
            f"{converter}.apicurio.registry.use-id": "contentId",
            f"{converter}.apicurio.registry.headers.enabled": "false",
        }
    files = {folder / f"{name}.properties": one for name, one in ({"worker": worker} | connectors).items()}
    for file, properties in files.items():
        file.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
    class_path = f"{libraries('connect')}/*:{libraries('debezium')}/*"
    return Jvm(class_path, "org.apache.kafka.connect.cli.ConnectStandalone", *files, directory=folder)


def kill_while_writing(arguments: list[str], table: Path) -> None:
    """Run the command in a process of its own, and kill it as soon as it creates a data file in `table`."""
    command = [sys.executable, "-m", "pyspark_sealog.tables", *arguments, "--master", "local[2]"]
    command += ["--format", TABLE_FORMAT, "--conf", "=".join(runtime_setting())]

    def is_writing() -> bool:
        assert job.poll() is None
        return any(name.endswith(".parquet") for _, _, names in os.walk(table) for name in names)

    with subprocess.Popen(command, cwd=table.parent, env=spark_environment(), start_new_session=True) as job:
        try:
            wait_until("the job writes", is_writing, 550)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)


@pytest.mark.soak
@pytest.mark.timeout(1_200)
@pytest.mark.usefixtures("spark")
def test_the_tables_equal_the_source_table_after_changes_and_a_kill(
    own_broker: BrokerProcess, tmp_path: Path
) -> None:
    bootstrap = own_broker.address
    with postgres() as database, apicurio_registry(tmp_path) as registry, Topics(bootstrap) as topics:
        flags = ["--topic", TOPICS[1], "--table", f"{tmp_path}/avro", "--mode", "cdc"]
        flags += ["--value-format", "connect-json", "--value-format", "avro", "--schema-registry", registry]
        flags += ["--max-dead-letter-percent", "0"]
        for topic in TOPICS:
            topics.create_topic(topic, 1)

        def captured(text: str) -> bool:
            return all(
                any(text.encode() in (one.value or b"") for one in topics.snapshot(name)) for name in TOPICS
            )

        database.sql(CREATE)
        with debezium(bootstrap, database, registry, tmp_path) as connect:
            connect.wait_for("the existing rows", lambda: captured("é20"))
            run_command(bootstrap, TOPICS[0], tmp_path, *flags)
            database.sql(CHANGE)
            connect.wait_for("the changes", lambda: captured("the last change"))
        first = ["--topic", TOPICS[0], "--table", f"{tmp_path}/table", "--bootstrap-server", bootstrap]
        kill_while_writing([*first, *flags], tmp_path / "table_deletes")
        run_command(bootstrap, TOPICS[0], tmp_path, *flags)

        columns = "id, name, balance::text, rate::text, opened::text"
        micros = (
            "(extract(epoch FROM seen) * 1000000)::bigint, (extract(epoch FROM closed) * 1000000)::bigint"
        )
        source = database.sql(
            f"SELECT json_agg(json_build_array({columns}, {micros}) ORDER BY id) FROM accounts"
        )
    expected = list(map(tuple, json.loads(source)))
    assert len(expected) == 18
    for table in ("table", "avro"):
        assert (
            sorted(read_table(tmp_path / table, f"{columns}, epoch_us(seen), epoch_us(closed)")) == expected
        )
