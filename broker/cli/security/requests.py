"""What the security commands share: sending one Kafka request and checking its results."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import click

from broker.cli.connect import error_text
from wire.apis import ApiKey
from wire.client.routing import Client


async def request(client: Client, key: ApiKey, /, **fields: Any) -> Any:
    """Send a request that is safe to repeat. The command fails on a top-level error."""
    response = await client.retrying(lambda: client.request(None, key, **fields))
    if hasattr(response, "error_code"):
        check([response])
    return response


def check(results: Iterable[Any]) -> None:
    """Fail the command if any result has an error."""
    errors = [error_text(one.error_code, one.error_message) for one in results if one.error_code]
    if errors:
        raise click.ClickException("; ".join(dict.fromkeys(errors)))
