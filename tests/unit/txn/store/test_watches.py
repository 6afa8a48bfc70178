"""Watches: a snapshot, then every change once and in order, whatever the callbacks do."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.txn.store.node import Leader
from txn.store import (
    Change,
    Delete,
    Entry,
    Event,
    Put,
    Record,
    Snapshot,
    Watch,
)


class World(Leader):
    def __init__(self) -> None:
        super().__init__()
        self.calls: list[list[Event]] = []

    def watch(self, **what: Any) -> Watch:
        return self.store.watch(self.calls.append, **what)

    def told(self) -> list[list[Event]]:
        """Return the deliveries since the last call."""
        self.scheduler.run_ready()
        calls = self.calls.copy()
        self.calls.clear()
        return calls


@pytest.fixture
def world() -> World:
    return World()


def test_watch_on_a_key(world: World) -> None:
    world.apply(Put("/a", 1), Put("/b", 2))
    world.watch(prefix="/a")
    assert world.told() == [[Snapshot(1, (Entry("/a", Record(1, 1)),))]]
    world.apply(Put("/a", 2), Put("/b", 3))
    world.apply(Put("/b", 1))
    world.apply(Delete("/a"))
    world.apply(Put("/a", 4))
    assert world.told() == [
        [
            Change(2, "/a", Record(1, 1), Record(2, 2)),
            Change(4, "/a", Record(2, 2), None),
            Change(5, "/a", None, Record(4, 5)),
        ]
    ]


def test_watch_on_a_missing_key(world: World) -> None:
    world.watch(prefix="/a")
    assert world.told() == [[Snapshot(0, ())]]


def test_watch_on_a_prefix(world: World) -> None:
    world.apply(Put("/p/b", 2), Put("/p/a", 1), Put("/q", 9))
    world.watch(prefix="/p/")
    world.apply(Put("/p/c", 3), Put("/q", 8))
    world.apply(Put("/p/n/1", 4), Put("/p", 0), Delete("/p/a"), Delete("/p/none"))
    assert world.told() == [
        [
            Snapshot(1, (Entry("/p/a", Record(1, 1)), Entry("/p/b", Record(2, 1)))),
            Change(2, "/p/c", None, Record(3, 2)),
            Change(3, "/p/n/1", None, Record(4, 3)),
            Change(3, "/p/a", Record(1, 1), None),
        ]
    ]


def test_prefix_watches_of_different_lengths_get_their_own_changes(world: World) -> None:
    delivered: dict[str, list[str]] = {prefix: [] for prefix in ("", "/", "/a", "/a/b", "/a/b/c/d", "/x")}

    def listener(prefix: str) -> Any:
        return lambda events: delivered[prefix].extend(e.key for e in events if isinstance(e, Change))

    for prefix in delivered:
        world.store.watch(listener(prefix), prefix=prefix)
    world.apply(Put("/a", 1), Put("/a/b", 1), Put("/a/bc", 1), Put("no", 1))
    world.told()
    assert delivered == {
        "": ["/a", "/a/b", "/a/bc", "no"],
        "/": ["/a", "/a/b", "/a/bc"],
        "/a": ["/a", "/a/b", "/a/bc"],
        "/a/b": ["/a/b", "/a/bc"],
        "/a/b/c/d": [],
        "/x": [],
    }


def test_one_change_per_key_and_batch(world: World) -> None:
    world.watch(prefix="/")
    world.apply(Put("/a", 1), Put("/a", 2))
    world.apply(Delete("/a"), Put("/a", 3), Put("/b", 1), Delete("/b"))
    (events,) = world.told()
    assert events[1:] == [Change(1, "/a", None, Record(2, 1)), Change(2, "/a", Record(2, 1), Record(3, 2))]


def test_callbacks_never_run_inside_a_call_of_the_store(world: World) -> None:
    world.watch(prefix="/a")
    world.apply(Put("/a", 1))
    assert world.calls == []


def test_snapshot_is_taken_when_the_watch_is_created(world: World) -> None:
    world.apply(Put("/a", 1))
    world.watch(prefix="/a")
    world.apply(Put("/a", 2))
    assert world.told() == [
        [Snapshot(1, (Entry("/a", Record(1, 1)),)), Change(2, "/a", Record(1, 1), Record(2, 2))]
    ]


def test_changes_made_by_callbacks_come_in_order_and_once(world: World) -> None:
    """Two watches trigger each other, and each sees its changes in order without gaps."""
    seen: dict[str, list[int]] = {"left": [], "right": []}

    def listener(name: str, other: str) -> Any:
        def listen(events: list[Event]) -> None:
            for event in events:
                if isinstance(event, Change):
                    assert event.new is not None
                    seen[name].append(event.lsn)
                    if event.key == f"/w/{name}" and event.new.value < 20:
                        world.apply(Put(f"/w/{other}", event.new.value + 1))

        return listen

    world.store.watch(listener("left", "right"), prefix="/w/")
    world.store.watch(listener("right", "left"), prefix="/w/")
    world.apply(Put("/w/left", 0))
    world.told()
    assert seen["left"] == seen["right"] == list(range(1, 22))


def test_a_watch_started_by_a_callback(world: World) -> None:
    def start(events: list[Event]) -> None:
        if isinstance(events[0], Snapshot):
            world.apply(Put("/a", 1))
            world.watch(prefix="/a")
            world.apply(Put("/a", 2))

    world.store.watch(start, prefix="/a")
    assert world.told() == [
        [Snapshot(1, (Entry("/a", Record(1, 1)),)), Change(2, "/a", Record(1, 1), Record(2, 2))]
    ]


def test_cancelled_from_inside_its_own_callback(world: World) -> None:
    calls = []

    def once(events: list[Event]) -> None:
        calls.append(events)
        world.apply(Put("/a", 2))
        watch.cancel()
        world.apply(Put("/a", 3))

    watch = world.store.watch(once, prefix="/a")
    world.watch(prefix="/")
    world.apply(Put("/a", 1))
    assert [[event.lsn for event in call] for call in world.told()] == [[0, 1, 2, 3]]
    assert [[event.lsn for event in call] for call in calls] == [[0, 1]]


def test_cancelled_from_inside_anothers_callback_with_events_queued(world: World) -> None:
    victims: list[Watch] = []
    world.store.watch(lambda events: victims[0].cancel(), prefix="/a")
    victims.append(world.watch(prefix="/a"))
    world.apply(Put("/a", 1))
    assert world.told() == []


def test_cancelling_is_harmless_when_repeated_and_leaves_the_others(world: World) -> None:
    watches = [world.watch(prefix="/i/a"), world.watch(prefix="/i/")]
    twins = [world.watch(prefix="/i/a"), world.watch(prefix="/i/")]
    world.told()
    for watch in watches:
        watch.cancel()
        watch.cancel()
    world.apply(Put("/i/a", 1))
    assert len(world.told()) == 2
    for watch in twins:
        watch.cancel()
    world.apply(Put("/i/a", 2))
    assert world.told() == []
    assert not world.store._watches._prefixes


def test_raising_callback_does_not_affect_other_watches(world: World) -> None:
    def fails(events: list[Event]) -> None:
        raise RuntimeError("mine")

    world.store.watch(fails, prefix="/a")
    world.watch(prefix="/a")
    with pytest.raises(RuntimeError, match="mine"):
        world.told()
    assert world.told() == [[Snapshot(0, ())]]


def test_key_equal_to_a_short_prefix_is_delivered_once(world: World) -> None:
    world.watch(prefix="/a")
    world.store.watch(lambda events: None, prefix="/ab")
    world.told()
    world.apply(Put("/a", 1))
    assert [[event.key for event in call] for call in world.told()] == [["/a"]]
