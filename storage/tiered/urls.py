"""Opens an object store by URL. Cloud stores go through obstore, which is imported on first use."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from itertools import chain
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from typing_extensions import Buffer

from storage.tiered.store import DirectoryStore, ObjectNotFound, ObjectStore, StoreError

CLOUD_SCHEMES: Final = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss")
_CLIENT_OPTIONS: Final = frozenset(
    {"allow_http", "allow_invalid_certificates", "connect_timeout", "timeout", "proxy_url", "user_agent"}
)
"""The options that obstore takes for its HTTP client rather than for the store."""
_PART_BYTES: Final = 8 << 20
_CONCURRENT_PARTS: Final = 4
_USER_INFO: Final = re.compile(r"(?<=://)[^\s:/]*:\S*@")
"""The user and password of a URL within a text. obstore's errors quote the endpoint and the proxy."""


def check_url(url: str) -> None:
    """Raise ValueError unless `url` is a path, a file:// URL, or the URL of a supported cloud store."""
    parts = urlsplit(url)
    # The URL appears in logs and in errors that clients receive.
    if parts.scheme and (parts.query or ":" in parts.netloc):
        raise ValueError("the URL must not have a password, a port or a query; give those as options")
    if parts.scheme == "file" and parts.netloc not in ("", "localhost"):
        raise ValueError(f"{url!r} names a host; write file:///absolute/path")
    if parts.scheme not in ("", "file", *CLOUD_SCHEMES):
        raise ValueError(f"{url!r} is not a directory or a file://, s3://, gs:// or az:// URL")
    if parts.scheme in CLOUD_SCHEMES and not parts.netloc:
        raise ValueError(f"{url!r} names no bucket")


def open_store(url: str, options: Mapping[str, str] | None = None) -> ObjectStore:
    """Return the store at `url`. No request is sent yet.

    Args:
        url: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix`, `file:///path` or a plain path.
        options: obstore's options, such as `endpoint`, `region`, `access_key_id` and `secret_access_key`. What is
            not given comes from the provider's usual environment variables or the machine's identity.

    Raises:
        StoreError: The URL or an option is invalid.
    """
    try:
        check_url(url)
    except ValueError as error:
        raise StoreError(str(error)) from error
    parts = urlsplit(url)
    if parts.scheme in CLOUD_SCHEMES:
        return CloudStore(url, options or {})
    return DirectoryStore(unquote(parts.path) if parts.scheme else url)


class CloudStore:
    """An `ObjectStore` on S3 or a compatible server, Google Cloud Storage or Azure Blob Storage."""

    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        from obstore.store import from_url

        self._url = url.rstrip("/")
        config: Any = {name: value for name, value in options.items() if name not in _CLIENT_OPTIONS}
        client: Any = {name: value for name, value in options.items() if name in _CLIENT_OPTIONS}
        if any(
            name.endswith(("endpoint", "endpoint_url")) and config[name][:5] == "http:" for name in config
        ):
            client.setdefault("allow_http", "true")
        # Callers retry too, so give up early enough for an outage to be reported.
        retries: Any = {"max_retries": 3, "retry_timeout": timedelta(seconds=30)}
        with self._store_errors("open", ""):
            self._store = from_url(url, config=config, client_options=client or None, retry_config=retries)

    @contextlib.contextmanager
    def _store_errors(self, action: str, key: str) -> Iterator[None]:
        from obstore.exceptions import BaseError, NotFoundError

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            is_missing = action == "read" and isinstance(error, NotFoundError | FileNotFoundError)
            reason = str(error).partition("\n\nDebug source")[0].replace("\n", " ")
            kind = ObjectNotFound if is_missing else StoreError
            # The cause is dropped, because a traceback would show its text.
            raise kind(f"cannot {action} {self._url}/{key}: {_USER_INFO.sub('', reason)}") from None

    def put(self, key: str, chunks: Iterable[Buffer]) -> None:
        rest = iter(chunks)
        head = bytearray()
        for chunk in rest:
            head += chunk
            if len(head) > _PART_BYTES:
                break
        # A multipart upload takes three requests, so a small object is sent in one piece.
        body = bytes(head) if len(head) <= _PART_BYTES else chain([bytes(head)], map(bytes, rest))
        with self._store_errors("write", key):
            self._store.put(key, body, chunk_size=_PART_BYTES, max_concurrency=_CONCURRENT_PARTS)

    def get(self, key: str, position: int = 0, size_bytes: int | None = None) -> bytes | memoryview:
        with self._store_errors("read", key):
            if size_bytes is not None:
                return memoryview(self._store.get_range(key, start=position, length=size_bytes))
            return bytes(self._store.get(key).bytes())[position:]

    def keys(self, prefix: str) -> Iterator[str]:
        with self._store_errors("list", prefix):
            for page in self._store.list(prefix, chunk_size=1000):
                yield from (entry["path"] for entry in page)

    def directories(self, prefix: str) -> Sequence[str]:
        with self._store_errors("list", prefix):
            found = self._store.list_with_delimiter(prefix)["common_prefixes"]
        return [path.rstrip("/").rpartition("/")[2] for path in found]

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            with self._store_errors("delete", key), contextlib.suppress(FileNotFoundError):
                self._store.delete(key)
