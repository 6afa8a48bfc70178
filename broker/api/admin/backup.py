"""SealogBackup: creates, lists, verifies, deletes and restores backups. See docs/operations/backup.md."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from broker.backup.lost_ranges import LostRanges
from broker.backup.restore import Restoration
from broker.backup.service import Report
from broker.controller.controller import Controller
from broker.net.call import Call
from wire.admin import backups as messages
from wire.errors import KafkaError


def handle(node: Controller, call: Call, request: messages.Request) -> None:
    async def answer(finished: Callable[[None], None]) -> None:
        try:
            call.answer_private(await _respond(node, request))
        except KafkaError as error:
            call.answer_private(error)
        finally:
            finished(None)

    def start(finished: Callable[[None], None]) -> None:
        if node.scheduler.is_over:
            finished(None)
        else:
            node.scheduler.spawn(answer(finished))

    # The task outlives its connection, so a tenant could otherwise queue any number of reads of the store.
    call.through_tunnel(start, lambda _: None)


async def _respond(node: Controller, request: messages.Request) -> messages.Response:
    backups = node.backups
    if isinstance(request, messages.ListBackups):
        return messages.Response(backups=tuple(await backups.all()), cluster_id=node.cluster_id)

    async def work(report: Report) -> messages.Response:
        match request:
            case messages.CreateBackup():
                return await backups.create(report, full=request.full)
            case messages.VerifyBackup():
                return await backups.verify(request.backup, report)
            case messages.DeleteBackup():
                return await backups.delete(request.backup, report)
            case messages.Restore():
                kind = LostRanges if request.lost_ranges else Restoration
                return await kind(backups.term, backups, node.topics, request).run(report)

    return await backups.poll(request.token, lambda report: backups.exclusively(partial(work, report)))
