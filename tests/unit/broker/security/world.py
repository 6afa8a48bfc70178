"""A simulated broker or cluster with authorization on, and clients with principals."""

import json
import random

from broker.config.security_config import SecurityConfig
from broker.security.authenticator import Authenticator
from broker.security.caller import Caller
from broker.security.mechanisms import LoginFailed
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.support.secure import acl, creations
from tests.support.sim.node import SimClient, SimNode
from wire.admin import private_api
from wire.apis import APIS, ApiKey

ADDRESS = "10.0.0.7"


class Client(SimClient):
    def call(self, key, /, **fields):
        """Send the newest version of a request, and wait for the response."""
        return self.ask(key, APIS[key].max_version, **fields)

    def ask_frame(self, key, version, encode):
        """Send the frame that `encode(correlation_id)` returns, and wait for the response."""
        self._correlation_id = number = self._correlation_id + 1
        self._asked.append((key, version, number))
        self.session.received(encode(number))
        self._scheduler.run_until(lambda: number in self.answers)
        return self.answers[number]

    def ask_private(self, key, request):
        return self.ask_frame(key, 0, lambda number: private_api.encode_request(key, number, "sim", request))


class World:
    """One broker or three. In a cluster, clients connect to a node that has to forward requests to the controller."""

    def __init__(self, nodes=1, *, security=None, **config):
        security = SecurityConfig(
            **{"authorization": True, "super_users": ("User:admin",), **(security or {})}
        )
        self.audit = []
        if nodes == 1:
            self.sim = SimNode(security=security, **config)
        else:
            self.sim = SimRanges(1, security=security, coordinator_shards=1, **config)
            self.sim.controller()
            self.sim.run_until(lambda: all(one.access.is_current for one in self.sim.members.values()))
        self.node.access.audit.sink = lambda line: self.audit.append(json.loads(line))

    @property
    def scheduler(self):
        return self.sim.scheduler

    @property
    def node(self):
        if isinstance(self.sim, SimNode):
            return self.sim.node
        return next(one.node for one in self.sim.members.values() if one.node.controller is None)

    @property
    def controller(self):
        return self.node if isinstance(self.sim, SimNode) else self.sim.controller().node

    @property
    def coordinator(self):
        """The node that coordinates all groups and transactions. The cluster has one shard."""
        return self.node if isinstance(self.sim, SimNode) else self.sim.coordinator_of("").node

    def client(self, user="admin", *, host=ADDRESS, node=None):
        return Client(node or self.node, self.scheduler, caller=Caller(f"User:{user}", host))

    def leader(self, topic):
        """The node that leads the topic's first partition."""
        if isinstance(self.sim, SimNode):
            return self.node
        (found,) = self.client().call(ApiKey.METADATA, topics=[{"name": topic}]).topics
        return self.sim.members[found.partitions[0].leader_id].node

    def sasl_client(self, mechanisms=("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"), *, host=ADDRESS):
        if not hasattr(self, "authenticator") or self.authenticator.access is not self.node.access:
            randomness = random.Random(1).randbytes
            self.authenticator = Authenticator(self.node.access, self.scheduler, self, None, randomness)
        client = Client(self.node, self.scheduler, caller=Caller("User:ANONYMOUS", host))
        client.session.require_login(self.authenticator, mechanisms, lambda: None)
        return client

    def run(self, check, done):
        """The authenticator's worker."""
        try:
            outcome = check()
        except LoginFailed as failure:
            outcome = failure
        self.scheduler.call_later(1, done, outcome)

    def change(self, key, /, **fields):
        """Send a request as the super user, and wait until every node has the result."""
        response = self.client().call(key, **fields)
        self.scheduler.advance(300)
        return response

    def grant(self, user, *rules, host="*"):
        acls = creations(acl(user, rule, host=host) for rule in rules)
        results = self.change(ApiKey.CREATE_ACLS, creations=acls).results
        assert not any(one.error_code for one in results), results

    def create_topics(self, *names):
        """Returns their ids."""
        topics = [{"name": name, "num_partitions": 1, "replication_factor": -1} for name in names]
        created = self.change(ApiKey.CREATE_TOPICS, topics=topics, timeout=30_000).topics
        assert not any(one.error_code for one in created), created
        return {one.name: one.topic_id for one in created}

    def events(self, kind):
        return [event for event in self.audit if event["event"] == kind]
