"""A coordinator shard during one term of its leader: transactions, consumer groups and committed offsets.

The shards of a range share its transaction coordinator and its journal. All their work runs on a scheduler that ends
with the term.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from uuid import UUID

from broker.config.broker_config import BrokerConfig
from broker.config.group_settings import EXACTLY_ONCE, ShareSettings
from broker.coordinator import configs
from broker.coordinator.dead_letters import DeadLetters
from broker.coordinator.offset_participant import OffsetParticipant
from broker.coordinator.services import NodeServices
from broker.coordinator.sink_offsets import SinkOffsets
from broker.groups import Groups
from broker.groups.budget import Budget
from broker.groups.group_store import GroupStore
from broker.groups.offset_expiry import OffsetExpiry
from broker.groups.offsets import GroupOffsets, OffsetBudget
from broker.groups.pending_offsets import PendingOffsets
from broker.metadata.truncations import Truncation
from broker.peers.queues import PartitionId, RecordsAvailable
from broker.peers.transactions import AbortRequest, Ack, Refused
from broker.queues.shard_queues import Queue, ShardQueues
from broker.replicas.raft.term_tasks import TermTasks
from raftish.net.rpc import Respond
from storage.io.clock import Timer
from txn.coordinator.coordinator import Coordinator
from txn.core.journal import STALL_RETRY_MS
from txn.ledger import Charges
from wire.errors import KafkaError

MEMBER_ID_PREFIX_CHARS = 1_000
"""A member id begins with a name that the client chooses, and must still fit into a response."""


class CoordinatorShard:
    """The context of the coordinator's request handlers."""

    def __init__(
        self,
        coordinator: Coordinator,
        number: int,
        loss_term: int,
        scheduler: TermTasks,
        services: NodeServices,
    ) -> None:
        """Load the shard's consumer groups and offsets from its store. `loss_term` is that of its Raft group."""
        self.coordinator = coordinator
        self.store = store = coordinator.stores[number]
        self.number = number
        self.term = term = coordinator.term
        self.scheduler = scheduler
        self.settings = services.settings
        self.topics = services.topics
        self.cluster = services.cluster
        self.metadata_barrier = services.metadata_barrier
        self.lacks_deletion = services.lacks_deletion
        self._services = services
        self.sink_offsets = SinkOffsets(
            self.coordinator, scheduler, services.rpc, services.shard_of, services.shard_leader
        )
        self._budget = Budget(Charges(services.ledger))
        self.queues = ShardQueues(store, scheduler, self._budget.charges, self)
        pending = PendingOffsets(
            store, scheduler, term, loss_term, self.queues, OffsetBudget(store, self._budget)
        )
        self.offsets = GroupOffsets(store, self.topics, pending)
        self.participant = OffsetParticipant(
            store,
            scheduler,
            self.offsets.pending,
            self.queues,
            number=number,
            term=term,
            shard_of=services.shard_of,
            send=services.routes.send_to_coordinator,
            stats=services.stats,
        )
        self._group_timer: Timer | None = None
        self._group_timer_at_ms = 0
        self._load_groups()
        self._dead_letters = DeadLetters(coordinator, self.participant, self.queues, scheduler, services)

    @property
    def config(self) -> BrokerConfig:
        """The settings in force, dynamic changes included."""
        return self.settings.current

    @property
    def cluster_id(self) -> str:
        return self._services.cluster_id()

    @property
    def is_active_leader(self) -> bool:
        """Whether requests can be served now. They wait during a leadership transfer and while Raft is full."""
        return not self.coordinator.journal.is_stalled

    def reconfigure(self) -> None:
        """Apply this node's current settings."""
        config = self.config
        self.coordinator.ids.max_timeout_ms = config.transaction_max_timeout_ms
        self.groups.reconfigure(configs.group_config(config))

    def close(self) -> None:
        """Stop the shard's part in the commit protocol. The caller ends the scheduler."""
        self.participant.protocol.close()
        self._budget.charges.close()

    # Transactions.

    def abort_by_administrator(self, request: AbortRequest, respond: Respond[Ack | Refused]) -> None:
        """Abort an open transaction. `respond` gets None if this node no longer leads the shard."""
        if not self.is_active_leader:
            respond(None)
            return

        def ended(error: KafkaError | None) -> None:
            respond(Ack() if error is None else Refused(error.code, error.message))

        self.coordinator.abort_by_administrator(request.key, ended)

    # Share groups. All but the first method implement `QueueHost`.

    async def refresh_logs(self, queues: Collection[Queue]) -> set[Queue]:
        """Update `Queue.log`, and return the queues whose leaders have answered."""
        spans = await self._services.queue_logs.spans(queue.partition for queue in queues)
        for queue in queues:
            if span := spans.get(queue.partition):
                queue.log = span[0], max(span[1], queue.log[1])
        return {queue for queue in queues if queue.partition in spans}

    def share_settings(self, group_id: str) -> ShareSettings:
        return self.settings.share(group_id)

    def is_reserved(self, group_id: str) -> bool:
        own = self.settings.groups.get(group_id)
        return own is not None and own.get(EXACTLY_ONCE) == "true" and not self._budget.has_group(group_id)

    def share_group_owner(self, group_id: str) -> str | None:
        group = self.groups.share.groups.get(group_id)
        return None if group is None else group.owner

    def topic_name(self, topic_id: UUID) -> str | None:
        topic = self.topics.get_by_id(topic_id)
        return None if topic is None else topic.name

    def truncations(self, partition: PartitionId) -> list[Truncation]:
        return self.topics.truncations_of(*partition)

    def notify_leader(self, node: int, message: RecordsAvailable) -> None:
        self._services.rpc.send(node, message)

    def write_dead_letters(self, group_id: str) -> None:
        self._dead_letters.start(group_id, self.share_group_owner(group_id) or "")

    # Consumer groups.

    def _load_groups(self) -> None:
        stored = GroupStore(self.store, self.scheduler, self.arm_group_timer, self._budget.charges)
        self.groups = groups = Groups(
            configs.group_config(self.config),
            configs.consumer_config(self.config),
            self.topics,
            access=self._services.topic_access,
            new_member_id=lambda client_id: (
                f"{client_id[:MEMBER_ID_PREFIX_CHARS]}-{self._services.new_uuid()}"
            ),
            store=stored.change,
            overrides=partial(configs.with_group_settings, self.settings),
            budget=self._budget,
        )
        groups.load(stored.load(), self.scheduler.monotonic_ms())
        self.arm_group_timer()
        self.offset_expiry = OffsetExpiry(
            self.topics,
            self.offsets,
            groups.describe,
            groups.group_ids,
            lambda group_id: groups.delete(group_id, lambda _: None),
            stored.empty_since_ms,
            self.scheduler.now_ms,
        )

    def arm_group_timer(self) -> None:
        """Call after anything that may have moved a group's next deadline."""
        deadline_ms = self.groups.next_deadline()
        if deadline_ms is None:
            return
        if self._group_timer is not None:
            if self._group_timer_at_ms <= deadline_ms:
                return
            self._group_timer.cancel()
        self._group_timer_at_ms = deadline_ms
        delay_ms = max(0, deadline_ms - self.scheduler.monotonic_ms())
        self._group_timer = self.scheduler.call_later(delay_ms, self._tick_groups)

    def _tick_groups(self) -> None:
        if not self.is_active_leader:
            self._group_timer = self.scheduler.call_later(STALL_RETRY_MS, self._tick_groups)
            return
        self._group_timer = None
        self.groups.tick(self.scheduler.monotonic_ms())
        self.arm_group_timer()
