"""What the security commands share: sending one Kafka request and checking its results."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import click

from broker.cli.client import PrivateClient
from broker.cli.connect import ask
from wire.apis import APIS, ApiKey
from wire.errors import KafkaError

RETRY_S = 5.0
"""A node closes connections during an election. All of these requests are safe to repeat."""


def request(server: str, key: ApiKey, /, **fields: Any) -> Any:
    """Send the newest version of a request. The command fails on a top-level error."""
    version = APIS[key].max_version
    response = ask(
        PrivateClient, server, lambda one: one.connection.call(key, version, **fields), retry_s=RETRY_S
    )
    if hasattr(response, "error_code"):
        check([response])
    return response


def check(results: Iterable[Any]) -> None:
    """Fail the command if any result has an error."""
    errors = [str(KafkaError(one.error_code, one.error_message or None)) for one in results if one.error_code]
    if errors:
        raise click.ClickException("; ".join(dict.fromkeys(errors)))
