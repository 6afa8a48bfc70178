"""Backups and restores (SealogBackup). See docs/operations/backup.md."""

from __future__ import annotations

from collections.abc import Callable

from wire.admin.backups import ListBackups, Progress, Request, Response
from wire.apis import ApiKey
from wire.client.routing import Client


async def list_backups(client: Client) -> Response:
    """Return the complete backups in the cluster's store, oldest first. Raises KafkaError or Unavailable."""
    return await run(client, ListBackups())


async def run(
    client: Client, request: Request, report: Callable[[Progress], None] = lambda _: None
) -> Response:
    """Send a request until its operation has finished. Raises KafkaError or Unavailable."""
    while True:
        response: Response = await client.ask_controller(ApiKey.SEALOG_BACKUP, request)
        if response.progress is None:
            return response
        report(response.progress)
