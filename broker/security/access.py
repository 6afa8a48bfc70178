"""One node's access control: the users, ACLs and quotas in force, kept current from the cluster metadata."""

from __future__ import annotations

from collections.abc import Callable

from broker.config.broker_config import BrokerConfig
from broker.security import records
from broker.security.audit import AuditLog
from broker.security.authorizer import Authorizer
from broker.security.caller import user_of
from broker.security.credentials import UserCredentials
from broker.security.quotas import Quotas
from broker.security.shares import node_ledger
from storage.io.clock import Scheduler
from txn.store import Event, MetaStore, Record, Snapshot


class AccessControl:
    """What every connection of a node consults.

    Attributes:
        is_current: False until the node has caught up with the cluster metadata. Before that it could honour a
            revoked password or miss a DENY rule, so it serves no client that must be authenticated or authorized.
        password_logins: For each connection that has logged in with a password, what revokes it, and its user.
        stopwatch_ms: Measures request time for quotas. A real node replaces it with a finer clock.
    """

    def __init__(self, broker: BrokerConfig, scheduler: Scheduler) -> None:
        self.config = config = broker.security
        self.authorizer = Authorizer(enabled=config.authorization, super_users=config.super_users)
        self.quotas = Quotas(config.default_quotas.items(), set(map(user_of, config.super_users)))
        self.ledger = node_ledger(broker, self.quotas, scheduler)
        self.password_logins: dict[Callable[[], None], str] = {}
        self.audit = AuditLog(scheduler, self.ledger, self.authorizer.restricts)
        self.is_current = False
        self.stopwatch_ms: Callable[[], float] = scheduler.monotonic_ms
        self._scheduler = scheduler
        self._store: MetaStore | None = None

    def watch(self, store: MetaStore) -> None:
        """Follow the security records of this store from now on."""
        self._store = store
        store.watch(self._changed, prefix=records.SECURITY)

    def caught_up(self) -> None:
        """Note that the watched store is current."""
        # Watch events that are already queued have to be delivered first.
        self._scheduler.call_soon(setattr, self, "is_current", True)

    def credentials(self, user: str) -> UserCredentials:
        """The user's credentials; none for an unknown user, or while this node is not current."""
        if self._store is None or not self.is_current:
            return {}
        return records.get_user(self._store, user, self.config)

    def _changed(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Snapshot):
                self.authorizer.clear()
                self.quotas.clear()
                for entry in event.entries:
                    self._apply(entry.key, None, entry.record)
                self._revoke(
                    {user for user in set(self.password_logins.values()) if not self.credentials(user)}
                )
            else:
                self._apply(event.key, event.old, event.new)

    def _revoke(self, users: set[str]) -> None:
        for revoke in [revoke for revoke, user in self.password_logins.items() if user in users]:
            revoke()

    def _apply(self, key: str, old: Record | None, new: Record | None) -> None:
        if key.startswith(records.ACLS):
            if old is not None:
                self.authorizer.remove(records.acl_of(old.value))
            if new is not None:
                self.authorizer.add(records.acl_of(new.value))
        elif key.startswith(records.USERS):
            if new is None or not new.value:
                self._revoke({key.removeprefix(records.USERS)})
        elif key.startswith(records.QUOTAS):
            if new is not None:
                self.quotas.set(*records.quotas_of(new.value))
            elif old is not None:
                self.quotas.set(records.quotas_of(old.value)[0], {})
