"""Authorization in front of the handlers: the building blocks of `broker.security.permissions`.

A check can refuse the whole request, remove the items that the caller may not touch and report them in the response,
or remove from the response what the caller may not see. Handlers therefore get only authorized work,
except that Fetch authorizes its own topics, and listings their own items.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from types import GeneratorType
from typing import Any, Final, NamedTuple

from broker.groups.consumer.topics import TopicSource
from broker.security.access import AccessControl
from broker.security.caller import Caller
from wire import codec
from wire.acls import CLUSTER_NAME, Operation, ResourceType
from wire.apis import APIS
from wire.errors import ErrorCode

ITEM_COST_US: Final = 15
"""The estimated cost of checking one item of a request or a response."""
_CHUNK_ITEMS: Final = 200

DENIAL_CODES: Final = {
    ResourceType.TOPIC: ErrorCode.topic_authorization_failed,
    ResourceType.GROUP: ErrorCode.group_authorization_failed,
    ResourceType.CLUSTER: ErrorCode.cluster_authorization_failed,
    ResourceType.TRANSACTIONAL_ID: ErrorCode.transactional_id_authorization_failed,
}

Fields = dict[str, Any]
"""The fields of a message, as `wire.codec.build` takes them."""


Work = Generator[int, None, None]
"""Yields its estimated cost in microseconds, so that a large request does not hold up other clients."""


class Amendment(NamedTuple):
    """A change to the response: to each item of the array `field`, or to the whole response if that is None."""

    field: str | None
    change: Callable[[Any], Any]
    """Returns the replacement. None drops an item. For large items it can be a generator that yields its cost."""


@dataclass(slots=True)
class Screening:
    """One request on its way through the checks of its API."""

    access: AccessControl
    topics: TopicSource
    auto_creates_topics: bool
    caller: Caller
    api_key: int
    version: int
    request: Any
    """The part of the request that is still allowed."""
    response: Any = None
    """Set if the request is answered without its handler."""
    amendments: tuple[Amendment, ...] = ()
    """To be applied to the response in order, whether or not the handler built it."""

    def may(self, operation: Operation, resource_type: ResourceType, name: str = CLUSTER_NAME) -> bool:
        """Whether the caller has a permission that it did not ask to use, so that a denial is not audited."""
        return self.access.authorizer.allows(self.caller, operation, resource_type, name)

    def authorize(self, operation: Operation, resource_type: ResourceType, name: str = CLUSTER_NAME) -> bool:
        """Whether the caller has a permission that it needs. A denial is audited."""
        if self.access.authorizer.allows(self.caller, operation, resource_type, name):
            return True
        self.access.audit.denied(self.caller, APIS[self.api_key].name, operation, resource_type, name)
        return False

    def topic_name(self, item: Any, attribute: str = "name") -> str | None:
        """The name of the topic that an item names or gives the id of. None for an unknown id."""
        name: str | None = getattr(item, attribute, None)
        if name is not None:
            return name
        topic = self.topics.get_by_id(item.topic_id)
        return topic.name if topic is not None else None

    def build_request(self, **fields: Any) -> Any:
        return codec.build_request(self.api_key, self.version, None, **fields)

    def respond(self, **fields: Any) -> None:
        self.response = codec.build(self.api_key, self.version, None, **fields)

    def amend(self, change: Callable[[Any], Any]) -> None:
        self.amendments += (Amendment(None, change),)

    def amend_each(self, field: str, change: Callable[[Any], Any]) -> None:
        """Replace each item of an array in the response. An item is dropped if `change` returns None."""
        self.amendments += (Amendment(field, change),)

    def refuse_some(
        self, request_field: str, response_field: str, refusal: Callable[[Any], Fields | None]
    ) -> Work:
        """Move each item for which `refusal` returns a result out of the request and into the response."""
        kept, refused = [], []
        for item in getattr(self.request, request_field) or ():
            result = refusal(item)
            if result is None:
                kept.append(item)
            else:
                refused.append(result)
            yield ITEM_COST_US
        if not refused:
            return
        if not kept:
            # The handler must not run: to some APIs an empty list means "everything".
            self.respond()
        self.request = replace(self.request, **{request_field: tuple(kept)})
        yield from self.report(response_field, refused)

    def report(self, field: str, results: list[Fields]) -> Work:
        """Add results to an array in the response."""
        built = []
        for result in results:
            entity = yield from self._build(field, result)
            built.append(entity)
        added = tuple(built)
        self.amend(lambda response: replace(response, **{field: getattr(response, field) + added}))

    def _build(self, field: str, result: Fields) -> Generator[int, None, Any]:
        """Build one result. It may hold an array of any length, such as a topic's partitions."""

        def build(fields: Fields) -> Any:
            return getattr(codec.build(self.api_key, self.version, None, **{field: [fields]}), field)[0]

        yield ITEM_COST_US
        name, items = next(((name, one) for name, one in result.items() if isinstance(one, list)), ("", []))
        if not items:
            return build(result)
        nested: list[Any] = []
        for start in range(0, len(items), _CHUNK_ITEMS):
            chunk = items[start : start + _CHUNK_ITEMS]
            entity = build(result | {name: chunk})
            nested += getattr(entity, name)
            yield ITEM_COST_US * len(chunk)
        return replace(entity, **{name: tuple(nested)})


@dataclass(frozen=True, slots=True)
class Check:
    """One requirement of an API."""

    text: str
    """The requirement in words, for the documentation."""
    apply: Callable[[Screening], Work | None]


def check(text: str) -> Callable[[Callable[[Screening], Work | None]], Check]:
    """Make a function a `Check`."""
    return lambda apply: Check(text, apply)


@dataclass(frozen=True, slots=True)
class Items:
    """An array in a request that is answered item by item."""

    request_field: str
    response_field: str
    name: str | None
    """The item's attribute that names its resource. None if the items are the names themselves."""
    result: Callable[[Any, ErrorCode], Fields]
    """The result of an item that failed with this code."""

    def refuse_all(self, screening: Screening, code: ErrorCode) -> Work:
        screening.respond()
        yield from screening.refuse_some(
            self.request_field, self.response_field, lambda item: self.result(item, code)
        )


Refuse = Callable[[Screening, ErrorCode], Work | None]


def named_items(
    request_field: str, response_field: str, result_name: str, name: str | None = None, **fields: Any
) -> Items:
    """Items whose result is a name, an error code and these fields."""
    return Items(
        request_field,
        response_field,
        name,
        lambda item, code: {result_name: getattr(item, name) if name else item, "error_code": code, **fields},
    )


def topic_items(
    request: tuple[str, str, str | None],
    response: tuple[str, str, str],
    *,
    name: str = "name",
    **fields: Any,
) -> Items:
    """Topics with an error code for each partition.

    Args:
        request: The names of the array of topics, of a topic's array of partitions, and of a partition's index. The
            last is None if the partitions are plain indexes.
        response: The same three names in the response.
        name: The attribute with a topic's name. Versions without it have `topic_id`.
        fields: Further fields of a failed partition.
    """
    topics, partitions, index = request
    result_topics, result_partitions, result_index = response

    def result(topic: Any, code: ErrorCode) -> Fields:
        key = name if hasattr(topic, name) else "topic_id"
        failed = [
            {result_index: getattr(one, index) if index else one, "error_code": code, **fields}
            for one in getattr(topic, partitions)
        ]
        return {key: getattr(topic, key), result_partitions: failed}

    return Items(topics, result_topics, name, result)


def error(**fields: Any) -> Refuse:
    """Refuse with a top-level error code and these fields."""
    return lambda screening, code: screening.respond(error_code=code, **fields)


def amended(response: Any, amendments: tuple[Amendment, ...]) -> Generator[int, None, Any]:
    """Return the response with the amendments applied."""
    for field, change in amendments:
        if field is None:
            response = change(response)
            continue
        items = []
        for item in getattr(response, field):
            changed = change(item)
            items.append((yield from changed) if isinstance(changed, GeneratorType) else changed)
            yield ITEM_COST_US
        response = replace(response, **{field: tuple(item for item in items if item is not None)})
    return response


def describe(operation: Operation, resource_type: ResourceType) -> tuple[str, str]:
    """The operation as Kafka's documentation spells it, and the resource type in words."""
    return operation.name.title().replace("_", ""), resource_type.name.lower().replace("_", " ")


def need(operation: Operation, resource_type: ResourceType, field: str | None, refuse: Refuse) -> Check:
    """The whole request needs a permission on the resource that `field` names, unless that field is null."""

    def apply(screening: Screening) -> Work | None:
        name = getattr(screening.request, field) if field is not None else CLUSTER_NAME
        if name is not None and not screening.authorize(operation, resource_type, name):
            return refuse(screening, DENIAL_CODES[resource_type])
        return None

    return Check("{} on the {}".format(*describe(operation, resource_type)), apply)


def need_on_cluster(operation: Operation, refuse: Refuse) -> Check:
    return need(operation, ResourceType.CLUSTER, None, refuse)


def need_on_each(operation: Operation, resource_type: ResourceType, items: Items) -> Check:
    """Each item needs a permission. The others are served."""

    def apply(screening: Screening) -> Work:
        def refusal(item: Any) -> Fields | None:
            name = item if items.name is None else screening.topic_name(item, items.name)
            if name is None:
                # Refused here, because the id might be known by the time that the handler runs.
                return items.result(item, ErrorCode.unknown_topic_id)
            if screening.authorize(operation, resource_type, name):
                return None
            return items.result(item, DENIAL_CODES[resource_type])

        return screening.refuse_some(items.request_field, items.response_field, refusal)

    return Check("{} on each {}".format(*describe(operation, resource_type)), apply)


def unless_on_cluster(operation: Operation, otherwise: Check) -> Check:
    """A permission on the cluster stands in for another check."""

    def apply(screening: Screening) -> Work | None:
        return None if screening.may(operation, ResourceType.CLUSTER) else otherwise.apply(screening)

    return Check(
        "{} on the {}, or {}".format(*describe(operation, ResourceType.CLUSTER), otherwise.text), apply
    )


def list_describable(resource_type: ResourceType) -> Check:
    """The handler leaves out what `Call.visibility` hides, before it does any work for an item."""
    return Check(
        "{} on each {} to list it".format(*describe(Operation.DESCRIBE, resource_type)), lambda _: None
    )
