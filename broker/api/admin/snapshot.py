"""SealogSnapshot: names a set of whole transactions across topics. See docs/concepts/snapshots.md."""

from __future__ import annotations

from broker.controller.controller import Controller
from broker.net.call import Call
from wire.admin import snapshots
from wire.errors import KafkaError


def handle(node: Controller, call: Call, request: snapshots.Request) -> None:
    async def take() -> None:
        try:
            call.answer_private(await node.snapshots.for_client(request, call.caller.owner, call.charge_time))
        except KafkaError as error:
            call.answer_private(error)

    node.scheduler.spawn(take())
