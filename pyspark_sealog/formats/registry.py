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
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, urlsplit

from pyspark_sealog.errors import OptionError, RegistryError, SchemaError
from pyspark_sealog.option_parsing import Options

_NOT_FOUND_CODES: Final = (40401, 40402, 40403)
"""The registry's error codes for an unknown subject, version and schema id."""
_RETRIABLE_STATUSES: Final = (408, 429, 500, 502, 503, 504)
_REQUEST_TIMEOUT_S: Final = 10.0
_MAX_BACKOFF_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class RegistrySettings:
    """The parsed `schema.registry.*` options."""

    urls: tuple[str, ...]
    user_info: str | None = field(repr=False)
    """`USER:PASSWORD` for HTTP basic authentication."""
    ca_file: str | None
    timeout_s: float
    """How long a request is retried."""


@dataclass(frozen=True, slots=True)
class Schema:
    """A registered schema with everything that it refers to."""

    format: str
    """`avro`, `protobuf` or `json`."""
    text: str
    references: tuple[tuple[str, str], ...] = ()
    """The name and text of each direct or indirect reference. A schema comes after those that it refers to."""


def registry_settings(options: Options) -> RegistrySettings:
    """Parse the `schema.registry.*` options.

    Raises:
        OptionError: The URL is missing or invalid.
    """
    urls = tuple(url.rstrip("/") for url in options.names("schema.registry.url"))
    if not urls:
        raise OptionError("option schema.registry.url is required for the formats avro and protobuf")
    for url in urls:
        if "@" in urlsplit(url).netloc:
            raise OptionError(
                "option schema.registry.url: move the credentials to schema.registry.basic.auth.user.info"
            )
        if urlsplit(url).scheme not in ("http", "https"):
            raise OptionError(f"option schema.registry.url: {url!r} does not start with http:// or https://")
    return RegistrySettings(
        urls=urls,
        user_info=options.get("schema.registry.basic.auth.user.info"),
        ca_file=options.get("schema.registry.ssl.truststore.location"),
        timeout_s=options.integer("schema.registry.timeout.ms", 60_000, minimum=1) / 1000,
    )


class Registry:
    """Looks up schemas.

    Raises:
        SchemaError: From any method, if the registry answers that the schema does not exist.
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

        collect(response)
        return Schema(
            (response.get("schemaType") or "AVRO").lower(), response["schema"], tuple(texts.items())
        )

    def _get(self, path: str, what: str) -> dict[str, Any]:
        """Send a request, trying the URLs in turn until one gives a final answer or the timeout passes."""
        settings = self._settings
        deadline = time.monotonic() + settings.timeout_s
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
                    raise SchemaError(f"{what} is not in the schema registry")
                problem = f"HTTP {status}: {body[:200].decode(errors='replace')}"
                if status not in _RETRIABLE_STATUSES:
                    break
            if attempt >= len(settings.urls):
                if time.monotonic() >= deadline:
                    break
                time.sleep(min(0.1 * attempt, _MAX_BACKOFF_S))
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
