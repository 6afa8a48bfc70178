"""A read-only client of the Confluent Schema Registry REST API."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import ssl
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

from wire.client.backoff import Backoff
from wire.schemas.errors import RegistryError, SchemaError, UnknownSchemaError
from wire.schemas.settings import RegistrySettings

_NOT_FOUND_CODES: Final = (40401, 40402, 40403)
"""The registry's error codes for an unknown subject, version and schema id."""
_RETRIABLE_STATUSES: Final = (408, 429, 500, 502, 503, 504)
_REQUEST_TIMEOUT_S: Final = 10.0
HEADER_BYTES: Final = 5
"""A zero byte and the schema id precede each payload."""


@dataclass(frozen=True, slots=True)
class Schema:
    """A registered schema with everything that it refers to."""

    format: str
    """`avro`, `protobuf` or `json`."""
    text: str
    references: tuple[tuple[str, str], ...] = ()
    """The name and text of each direct or indirect reference. A schema comes after those that it refers to."""


def schema_id_of(data: bytes) -> int | None:
    """The id of the schema that a key or value was written with, or None if it has no such header."""
    if len(data) < HEADER_BYTES or data[0] != 0:
        return None
    return int.from_bytes(data[1:HEADER_BYTES], signed=True)


class Registry:
    """Looks up schemas.

    Raises:
        UnknownSchemaError: From any method, if the registry answers that the schema does not exist.
        SchemaError: From any method, if the schema refers to one that does not exist.
        RegistryError: From any method, for every other failure.
    """

    def __init__(self, settings: RegistrySettings) -> None:
        self._settings = settings

    def by_id(self, schema_id: int) -> Schema:
        """Return the schema that a record's header names."""
        return self._schema(self._get(f"/schemas/ids/{schema_id}", f"schema id {schema_id}"))

    def by_subject(self, subject: str, version: str) -> Schema:
        """Return a version of a subject. `version` is a number or "latest"."""
        return self._schema(self._version(subject, version))

    def _version(self, subject: str, version: str) -> dict[str, Any]:
        path = f"/subjects/{quote(subject, safe='')}/versions/{version}"
        return self._get(path, f"version {version} of subject {subject}")

    def _schema(self, response: dict[str, Any]) -> Schema:
        texts: dict[str, str] = {}
        visited: set[str] = set()

        def collect(parent: dict[str, Any]) -> None:
            for reference in parent.get("references") or ():
                if reference["name"] not in visited:
                    visited.add(reference["name"])
                    child = self._version(reference["subject"], str(reference["version"]))
                    collect(child)
                    texts[reference["name"]] = child["schema"]

        try:
            collect(response)
        except UnknownSchemaError as error:
            raise SchemaError(f"the schema has a broken reference: {error}") from error
        return Schema(
            (response.get("schemaType") or "AVRO").lower(), response["schema"], tuple(texts.items())
        )

    def _get(self, path: str, what: str) -> dict[str, Any]:
        """Send a request, trying the URLs in turn until one gives a final answer or the timeout passes."""
        settings = self._settings
        backoff = Backoff(settings.timeout_s)
        for attempt, url in enumerate(itertools.cycle(settings.urls), start=1):
            try:
                status, body = self._request(url + path)
            except (OSError, http.client.HTTPException) as error:
                problem = str(error)
            else:
                response = _json_object(body)
                if status == 200 and "schema" in response:
                    return response
                # A 404 without these codes comes from a proxy or a wrong URL, and must not condemn a record.
                if status == 404 and response.get("error_code") in _NOT_FOUND_CODES:
                    raise UnknownSchemaError(f"{what} is not in the schema registry")
                problem = f"HTTP {status}: {body[:200].decode(errors='replace')}"
                if status not in _RETRIABLE_STATUSES:
                    break
            if attempt >= len(settings.urls):
                if (pause_s := backoff.next_pause_s()) is None:
                    break
                time.sleep(pause_s)
        raise RegistryError(f"cannot get {what} from the schema registry at {url}: {problem}")

    def _request(self, url: str) -> tuple[int, bytes]:
        settings = self._settings
        request = urllib.request.Request(url, headers={"Accept": "application/vnd.schemaregistry.v1+json"})
        if settings.user_info is not None:
            credentials = base64.b64encode(settings.user_info.encode()).decode()
            request.add_unredirected_header("Authorization", f"Basic {credentials}")
        context = ssl.create_default_context(cafile=settings.ca_file) if url.startswith("https") else None
        try:
            with urllib.request.urlopen(request, timeout=_REQUEST_TIMEOUT_S, context=context) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()


def _json_object(body: bytes) -> dict[str, Any]:
    try:
        value = json.loads(body)
    except ValueError:
        return {}
    return value if isinstance(value, dict) else {}
