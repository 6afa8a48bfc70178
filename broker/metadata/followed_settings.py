"""Applies the dynamic broker settings in the metadata to this node.

    /broker-config/all-brokers        the cluster-wide defaults
    /broker-config/node-<id>          the settings of one node

They override the node's configuration file. A setting that the node cannot accept, because it conflicts with that file
or is unknown to this release, is ignored with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings, Level
from txn import keys
from txn.store import Event, MetaStore, Snapshot

log = logging.getLogger("sealog")


def record_of(level: Level, node_id: int) -> str:
    """Return the metadata key of the cluster-wide settings or of one node's settings."""
    return keys.broker_config(level.value if level is Level.ALL_BROKERS else f"node-{node_id}")


def follow_group_settings(store: MetaStore, settings: BrokerSettings) -> None:
    """Keep `settings.groups` equal to the durable `/group-config/` records."""

    def group_id(key: str) -> str:
        return key[len(keys.GROUP_CONFIGS) :]

    def on_change(events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Snapshot):
                settings.groups = {group_id(entry.key): entry.record.value for entry in event.entries}
            elif event.new is None:
                settings.groups.pop(group_id(event.key), None)
            else:
                settings.groups[group_id(event.key)] = event.new.value

    # The first snapshot arrives in a later iteration, after the groups have been loaded and their timers started.
    settings.groups = {group_id(key): record.value for key, record in store.scan(keys.GROUP_CONFIGS)}
    store.watch(on_change, prefix=keys.GROUP_CONFIGS)


class FollowedSettings:
    """Watches the settings records. `in_force` is called with the new configuration after each change."""

    def __init__(self, config: BrokerConfig, in_force: Callable[[BrokerConfig], None]) -> None:
        self.settings = BrokerSettings(config)
        self._node_id = config.node_id
        self._in_force = in_force
        self._view: MetaStore | None = None

    def watch(self, view: MetaStore) -> None:
        self._view = view
        view.watch(self._on_change, prefix=keys.BROKER_CONFIGS)
        follow_group_settings(view, self.settings)

    def _on_change(self, _: list[Event]) -> None:
        assert self._view is not None
        before = self.settings.current
        # Clear first, so that one level is not validated against the old values of the other.
        self.settings.clear()
        for level in (Level.ALL_BROKERS, Level.BROKER):
            record = self._view.get(record_of(level, self._node_id))
            for reason in self.settings.restore(level, record.value) if record is not None else ():
                log.warning("ignoring an invalid broker setting: %s", reason)
        if self.settings.current != before:
            self._in_force(self.settings.current)
