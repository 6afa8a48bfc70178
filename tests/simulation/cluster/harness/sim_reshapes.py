"""Helpers that split and merge the ranges of a simulated cluster, on request or at random times."""

from __future__ import annotations

from wire.admin import layouts as messages
from wire.admin import private_api
from wire.apis import ApiKey

REQUESTS = {
    "split": messages.Split,
    "merge": messages.Merge,
    "seal": messages.Seal,
    "replicate": messages.Replicate,
    "show": messages.Describe,
}


def layout(cluster, what, topic, *, wait_ms=60_000, **fields):
    """Send a SEALOG_LAYOUT request to a random node. Return the response, or None if none arrives."""
    client = cluster.client(cluster.rng.choice(list(cluster.members)))
    client._asked.append((ApiKey.SEALOG_LAYOUT, 0, 1))
    request = REQUESTS[what](topic=topic, **fields)
    client.session.received(private_api.encode_request(ApiKey.SEALOG_LAYOUT, 1, "sim", request))
    ended = []
    cluster.scheduler.call_later(wait_ms, ended.append, None)
    cluster.run_until(lambda: client.answers or client.closed or ended)
    if 1 not in client.answers:
        client.session.lost()
    return client.answers.get(1)


def spans(cluster, topic):
    """Return (first, last) partition of each live range of the topic, according to a random node."""
    member = cluster.rng.choice(list(cluster.members.values()))
    ranges = [one for one in member.topics.ranges.values() if one.topic == topic and not one.retired]
    return sorted((one.first, one.last) for one in ranges)


class AtRandomMoments:
    """Calls `act()` at random intervals of up to `most_ms` until `end()` is called."""

    def __init__(self, cluster, most_ms):
        self.cluster = cluster
        self.most_ms = most_ms
        self.is_over = False
        self._next()

    def _next(self):
        self.cluster.scheduler.call_later(self.cluster.rng.randrange(20, self.most_ms), self._step)

    def _step(self):
        if not self.is_over:
            self._next()
            self.act()

    def end(self):
        self.is_over = True


class Reshaper(AtRandomMoments):
    """Requests random splits and merges from the current controller."""

    def __init__(self, cluster, topic, partitions, most_ms):
        super().__init__(cluster, most_ms)
        self.topic = topic
        self.partitions = partitions
        self.begun = self.done = 0

    def act(self):
        rng = self.cluster.rng
        controllers = [one.node.controller for one in self.cluster.members.values() if one.node.controller]
        for controller in controllers[:1]:
            topic = controller.topics.get(self.topic)
            if topic is None:
                continue
            self.begun += 1
            ranges = topic.spans
            if rng.random() < 0.5 and len(ranges) > 1:
                first, last = sorted(rng.sample(range(len(ranges)), 2))
                controller.layouts.merge(topic, ranges[first][0], ranges[last][1], self._arranged)
            else:
                controller.layouts.split(
                    topic, rng.sample(range(self.partitions), rng.randint(1, 2)), self._arranged
                )

    def _arranged(self, result):
        self.done += getattr(result, "changed", False)

    def end(self):
        """Stop making requests, and wait for the splits and merges in progress to finish."""
        super().end()
        self.cluster.run_until(self._is_at_rest, max_ms=120_000)

    def _is_at_rest(self):
        # A node that has not been added yet has no metadata.
        knowing = [one for one in self.cluster.members.values() if one.topics.get(self.topic) is not None]
        ranges = [record for one in knowing for record in one.topics.ranges.values()]
        controllers = [one.node.controller for one in self.cluster.members.values() if one.node.controller]
        if len(controllers) != 1:
            return False
        return bool(knowing) and not any(record.becomes or record.merge for record in ranges)


def check_epochs(cluster, topic):
    """Check that leader epochs increase along each partition's log, across splits and merges."""
    for member in cluster.members.values():
        for partition in member.topics.get(topic).partitions:
            epochs = [epoch for epoch, _ in partition.epochs]
            assert epochs == sorted(set(epochs)), f"{partition}: {epochs}"
            assert not epochs or epochs[-1] <= partition.log.term
