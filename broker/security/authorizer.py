"""Decides requests by ACLs, with the semantics of Kafka's StandardAuthorizer (KIP-801).

A super user may do anything. For everybody else a matching DENY wins over any ALLOW, and what no ACL allows is denied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from broker.config.group_settings import DEAD_LETTER_ID_SUFFIX
from broker.security.caller import ANONYMOUS, Caller, normalize_host
from wire.acls import WILDCARD, WILDCARD_PRINCIPAL, Acl, Operation, PatternType, Permission, ResourceType

MAX_CACHED_DECISIONS: Final = 50_000
MAX_CACHED_NAME_CHARS: Final = 255
MAX_CACHED_TOPIC_SETS: Final = 256

_IMPLIED_BY: Final = {
    Operation.DESCRIBE: (Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER),
    Operation.DESCRIBE_CONFIGS: (Operation.ALTER_CONFIGS,),
}
"""Allowing one of the values allows the key as well. Denying it does not deny the key."""


class Authorizer:
    """The ACLs in force, indexed by principal and resource pattern.

    Attributes:
        enabled: False if authorization is off, in which case everything is allowed.
        changes: Increases whenever the ACLs change.
    """

    def __init__(self, *, enabled: bool, super_users: Iterable[str] = ()) -> None:
        self.enabled = enabled
        self._super_users = frozenset(super_users)
        self._acls: dict[tuple[str, ResourceType], dict[tuple[PatternType, str], set[Acl]]] = {}
        self._prefix_lengths: Counter[int] = Counter()
        self._decisions: dict[tuple[Caller, Operation, ResourceType, str], bool] = {}
        self._describable: dict[tuple[Caller, frozenset[str]], frozenset[str]] = {}
        self._acls_with_host = 0
        self.changes = 0

    def add(self, acl: Acl) -> None:
        """Put an ACL in force that is not in force yet."""
        patterns = self._acls.setdefault((acl.principal, acl.resource_type), {})
        patterns.setdefault((acl.pattern, acl.name), set()).add(acl)
        if acl.pattern is PatternType.PREFIXED:
            self._prefix_lengths[len(acl.name)] += 1
        self._acls_with_host += acl.host != WILDCARD
        self._changed()

    def remove(self, acl: Acl) -> None:
        """Remove an ACL that is in force."""
        patterns = self._acls[acl.principal, acl.resource_type]
        patterns[acl.pattern, acl.name].remove(acl)
        if not patterns[acl.pattern, acl.name]:
            del patterns[acl.pattern, acl.name]
        if not patterns:
            del self._acls[acl.principal, acl.resource_type]
        if acl.pattern is PatternType.PREFIXED:
            self._prefix_lengths -= Counter([len(acl.name)])
        self._acls_with_host -= acl.host != WILDCARD
        self._changed()

    def clear(self) -> None:
        self._acls.clear()
        self._prefix_lengths.clear()
        self._acls_with_host = 0
        self._changed()

    def _changed(self) -> None:
        self._decisions.clear()
        self._describable.clear()
        self.changes += 1

    def restricts(self, caller: Caller) -> bool:
        """Whether ACLs apply to this caller at all."""
        return self.enabled and caller.principal not in self._super_users

    def allows(self, caller: Caller, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        """Whether the caller may perform the operation on the resource, which need not exist."""
        if not self.restricts(caller):
            return True
        key = caller, operation, resource_type, name
        allowed = self._decisions.get(key)
        if allowed is None:
            allowed = self._decide(*key)
            if len(self._decisions) >= MAX_CACHED_DECISIONS:
                self._decisions.clear()
            if len(name) <= MAX_CACHED_NAME_CHARS:
                self._decisions[key] = allowed
        return allowed

    def allows_any(self, caller: Caller, operation: Operation, resource_type: ResourceType) -> bool:
        """Whether some resource of this type could exist on which the caller may perform the operation."""
        if not self.restricts(caller):
            return True
        # A character that no DENY rule names stands for "any other resource with this prefix".
        return any(
            self._decide(caller, operation, resource_type, name + "\0" if is_open else name)
            for principal in (caller.principal, WILDCARD_PRINCIPAL)
            for pattern, name in self._acls.get((principal, resource_type), ())
            for is_open in [pattern is PatternType.PREFIXED or name == WILDCARD]
        )

    def may_read(self, owner: str, host: str, topic: str) -> bool:
        """Whether a client with this `Caller.owner` and address may read the topic."""
        return self.allows(Caller(owner or ANONYMOUS, host), Operation.READ, ResourceType.TOPIC, topic)

    def may_describe_from_somewhere(self, principal: str, topic: str) -> bool:
        """Whether the principal may describe the topic from at least one address."""
        named = self._covering(principal, ResourceType.TOPIC, topic) if self._acls_with_host else ()
        return any(
            self.allows(Caller(principal, host), Operation.DESCRIBE, ResourceType.TOPIC, topic)
            for host in ("", *(normalize_host(acl.host) for acl in named if acl.host != WILDCARD))
        )

    def describable_topics(self, principal: str, host: str, names: frozenset[str]) -> frozenset[str]:
        """Return the topics among `names` that a client may describe. For pattern subscriptions."""
        # The members of a large group differ only in their hosts, and share one result unless an ACL names a host.
        caller = Caller(principal, host if self._acls_with_host else "")
        if not self.restricts(caller):
            return names
        found = self._describable.get((caller, names))
        if found is None:
            if len(self._describable) >= MAX_CACHED_TOPIC_SETS:
                self._describable.clear()
            found = self._describable[caller, names] = frozenset(
                name for name in names if self.allows(caller, Operation.DESCRIBE, ResourceType.TOPIC, name)
            )
        return found

    def _decide(self, caller: Caller, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        is_reserved = resource_type is ResourceType.TRANSACTIONAL_ID and name.endswith(DEAD_LETTER_ID_SUFFIX)
        if is_reserved and operation is not Operation.DESCRIBE:
            return False
        allowed = False
        for acl in self._covering(caller.principal, resource_type, name):
            if acl.host != WILDCARD and normalize_host(acl.host) != caller.host:
                continue
            is_named = acl.operation in (operation, Operation.ALL)
            if acl.permission is Permission.DENY:
                if is_named:
                    return False
            elif is_named or acl.operation in _IMPLIED_BY.get(operation, ()):
                allowed = True
        return allowed

    def _covering(self, principal: str, resource_type: ResourceType, name: str) -> Iterator[Acl]:
        for one in (principal, WILDCARD_PRINCIPAL):
            patterns = self._acls.get((one, resource_type))
            if patterns is None:
                continue
            yield from patterns.get((PatternType.LITERAL, name), ())
            yield from patterns.get((PatternType.LITERAL, WILDCARD), ())
            for length in self._prefix_lengths:
                if length <= len(name):
                    yield from patterns.get((PatternType.PREFIXED, name[:length]), ())
