"""DeleteTopics (key 20): by name, and by topic id from version 6 on."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any
from uuid import UUID

from broker.api.waits import Countdown
from broker.controller.controller import Controller
from broker.net.call import Call, Steps, error_fields, stepwise
from wire.errors import ErrorCode, KafkaError
from wire.request_types import DeleteTopicsRequest


@stepwise
def handle(node: Controller, call: Call, request: DeleteTopicsRequest) -> Steps[None]:
    if call.version >= 6:
        wanted = [(state.name, state.topic_id) for state in request.topics]
    else:
        wanted = [(name, None) for name in request.topic_names]
    results: list[Any] = []
    pending = Countdown(lambda: call.answer(responses=results))

    def report(name: str | None, topic_id: Any, error: KafkaError | None) -> None:
        results.append({"name": name, "topic_id": topic_id, **error_fields(error)})
        pending.arrive()

    times: Counter[str | UUID | None] = Counter()
    known_as = {}
    for one in wanted:
        known_as[one] = _known_as(node, *one)
        times[known_as[one]] += 1
        yield 3
    for (name, topic_id), key in known_as.items():
        yield 5
        pending.expect()
        if not node.config.delete_topic_enable:
            code = ErrorCode.topic_deletion_disabled if call.version >= 3 else ErrorCode.invalid_request
            report(name, topic_id, KafkaError(code, "topic deletion is disabled by delete.topic.enable"))
            continue
        if times[key] > 1 or (name is None) is (topic_id is None):
            report(
                name,
                topic_id,
                KafkaError(ErrorCode.invalid_request, "name each topic once, by either name or id"),
            )
            continue
        topic = node.topics.get(name) if name is not None else node.topics.get_by_id(topic_id)
        if topic is None:
            code = ErrorCode.unknown_topic_or_partition if name is not None else ErrorCode.unknown_topic_id
            report(name, topic_id, KafkaError(code))
        else:
            node.topics.delete(topic, partial(report, topic.name, topic.id))
            yield 100 + 10 * topic.range_count
    pending.arrive()


def _known_as(node: Controller, name: str | None, topic_id: UUID | None) -> str | UUID | None:
    """Return a key that is the same whether the topic is given by name or by id."""
    topic = node.topics.get_by_id(topic_id) if name is None else None
    return topic.name if topic is not None else name or topic_id
