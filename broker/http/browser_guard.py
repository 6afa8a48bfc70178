"""Keeps other websites from using the operator's browser against the admin listener.

DNS rebinding: a hostile page can point its own name at this listener and then read from it as its own origin. Such a
request still names the hostile host, so only IP addresses and known names are accepted in `Host`.

Cross-site requests: a page on another origin can send a form, but it can send `application/json` only after a CORS
preflight, which this server never approves. So every change must be JSON, and `Origin`, if present, must be ours.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web

RESPONSE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "object-src 'none'; require-trusted-types-for 'script'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


def check_host(request: web.Request, known_names: Collection[str]) -> None:
    """Raise HTTPForbidden unless `Host` is an IP address or one of the lower-case `known_names`, where "*" is any."""
    try:
        name = (urlsplit(f"//{request.headers.get('Host', '')}").hostname or "").rstrip(".")
    except ValueError:
        raise web.HTTPBadRequest(text="the Host header is malformed") from None
    if name in known_names or "*" in known_names:
        return
    try:
        ipaddress.ip_address(name)
    except ValueError:
        raise web.HTTPForbidden(
            text=f"host name {name!r} is not known to this broker; add it to the admin_allowed_hosts setting"
        ) from None


def check_same_origin(request: web.Request) -> None:
    """Raise an HTTP error if a request that changes something could have come from another site's page."""
    if request.method in ("GET", "HEAD"):
        return
    origin = request.headers.get("Origin")
    if origin is not None and origin.partition("://")[2].lower() != request.headers.get("Host", "").lower():
        raise web.HTTPForbidden(text=f"requests from the origin {origin!r} are not allowed")
    if request.content_type != "application/json":
        raise web.HTTPUnsupportedMediaType(text="the request needs the header Content-Type: application/json")
