"""Schema registries for tests, and functions that write records in Confluent's wire format.

Confluent's own registry is not on Maven Central. `stub_registry` gives the answers of its REST API documentation, and
soak runs repeat the tests against Apicurio Registry, an independent implementation of that API.
"""

import io
import json
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import fastavro

from bench.systems.java import CACHE, jars
from broker.testing.ports import free_port
from tests.support.broker_process import CHECKOUT
from tests.support.toolchains import require_program


class StubRegistry(ThreadingHTTPServer):
    """Keeps schemas in memory, and checks no compatibility."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.schemas: list[dict[str, Any]] = []
        self.failures: list[int] = []
        """HTTP statuses with which the next requests fail."""
        self.authorizations: list[str | None] = []

    def look_up(self, path: list[str]) -> tuple[int, dict[str, Any]]:
        if self.failures:
            return self.failures.pop(0), {"message": "injected failure"}
        if path[0] not in ("schemas", "subjects"):
            return 404, {"error_code": 404, "message": "HTTP 404 Not Found"}
        if path[0] == "schemas":
            found = [schema for schema in self.schemas if schema["id"] == int(path[2])]
            return (200, found[0]) if found else (404, {"error_code": 40403, "message": "Schema not found"})
        versions = [schema for schema in self.schemas if schema["subject"] == path[1]]
        if not versions:
            return 404, {"error_code": 40401, "message": "Subject not found"}
        return 200, versions[-1 if path[3] == "latest" else int(path[3]) - 1]


class _Handler(BaseHTTPRequestHandler):
    server: StubRegistry

    def do_GET(self) -> None:
        self.server.authorizations.append(self.headers["Authorization"])
        self._respond(*self.server.look_up(self.path.split("/")[1:]))

    def do_POST(self) -> None:
        schema = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if schema.get("schemaType") == "AVRO":
            del schema["schemaType"]  # The API leaves out the default.
        schema_id = len(self.server.schemas) + 1
        self.server.schemas.append(schema | {"id": schema_id, "subject": self.path.split("/")[2]})
        self._respond(200, {"id": schema_id})

    def _respond(self, status: int, body: dict[str, Any]) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: Any) -> None:
        """Log nothing."""


@contextmanager
def stub_registry() -> Iterator[StubRegistry]:
    with StubRegistry() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def apicurio_registry(folder: Path) -> Iterator[str]:
    """Run Apicurio Registry in `folder`, and yield the URL of its Confluent-compatible API."""
    java = require_program("java", "the schema registry cannot run")
    require_program("mvn", "the schema registry cannot be fetched")
    pom = CHECKOUT / "tests" / "support" / "spark" / "registry" / "pom.xml"
    archive = next(jars(pom, CACHE / "registry").glob("*.tar.gz"))
    subprocess.run(["tar", "-xzf", archive, "-C", folder], check=True)
    port = free_port()
    options = ["-XX:TieredStopAtLevel=1", "-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={port}"]
    log = folder / "registry.log"
    with log.open("w") as output:
        command = [java, *options, "-jar", str(next(folder.glob("*-runner.jar")))]
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=subprocess.STDOUT)
    try:
        deadline = time.monotonic() + 300
        while "Listening on" not in log.read_text():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
        yield f"http://127.0.0.1:{port}/apis/ccompat/v6"
    finally:
        process.kill()
        process.wait()


def register(url: str, subject: str, schema: Any, references: Sequence[tuple[str, str]] = ()) -> int:
    """Register a Protobuf schema (text) or an Avro schema (JSON value), and return its id.

    `references` are pairs of a name and a subject, whose first version is meant.
    """
    is_protobuf = isinstance(schema, str)
    body = {
        "schema": schema if is_protobuf else json.dumps(schema),
        "schemaType": "PROTOBUF" if is_protobuf else "AVRO",
        "references": [{"name": name, "subject": other, "version": 1} for name, other in references],
    }
    headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
    request = urllib.request.Request(f"{url}/subjects/{subject}/versions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=120) as response:
        return int(json.load(response)["id"])


def framed(schema_id: int, payload: bytes) -> bytes:
    return b"\0" + schema_id.to_bytes(4) + payload


def avro_record(schema_id: int, schema: Any, value: Any) -> bytes:
    payload = io.BytesIO()
    fastavro.schemaless_writer(payload, schema, value)
    return framed(schema_id, payload.getvalue())


def record_schema(name: str, /, **fields: Any) -> dict[str, Any]:
    """Return an Avro record schema. A field is given by its type, or by a pair of type and default."""
    return {
        "type": "record",
        "name": name,
        "fields": [
            {
                "name": key,
                **({"type": one[0], "default": one[1]} if isinstance(one, tuple) else {"type": one}),
            }
            for key, one in fields.items()
        ],
    }
