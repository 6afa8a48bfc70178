"""How to reach a schema registry."""

from __future__ import annotations

from dataclasses import dataclass, field
from urllib.parse import urlsplit


@dataclass(frozen=True, slots=True)
class RegistrySettings:
    """The URLs are tried in turn."""

    urls: tuple[str, ...]
    user_info: str | None = field(repr=False)
    """`USER:PASSWORD` for HTTP basic authentication."""
    ca_file: str | None
    timeout_s: float = 0.0
    """How long a request is retried."""


def parse_urls(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of registry URLs. Raises ValueError, whose message quotes no credentials."""
    urls = tuple(url.strip().rstrip("/") for url in text.split(",") if url.strip())
    if "@" in text:
        raise ValueError("move the credentials out of the URL, to the settings for basic authentication")
    for url in urls:
        if urlsplit(url).scheme not in ("http", "https"):
            raise ValueError(f"{url!r} does not start with http:// or https://")
    return urls
