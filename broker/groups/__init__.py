"""Consumer group coordination as state machines without I/O.

This package implements the classic protocol (JoinGroup, SyncGroup, Heartbeat, LeaveGroup). The `consumer`
subpackage implements the consumer protocol (ConsumerGroupHeartbeat, KIP-848).

The rest of the broker uses the `Groups` facade. To read the classic protocol, start at `coordinator`; `join` and
`rebalance` hold the protocol logic, and `group` holds the state.
"""

from broker.groups.config import GroupConfig
from broker.groups.consumer.config import ConsumerConfig, MigrationPolicy
from broker.groups.consumer.group import GroupChange
from broker.groups.consumer.messages import (
    ConsumerMemberDescription,
    HeartbeatRequest,
    HeartbeatResult,
)
from broker.groups.consumer.record import StoredGroup
from broker.groups.coordinator import GroupCoordinator
from broker.groups.groups import Groups
from broker.groups.messages import (
    CLASSIC_TYPE,
    GroupDescription,
    GroupOverview,
    JoinRequest,
    JoinResult,
    LeaveRequest,
    LeaveResult,
    LeavingMember,
    SyncRequest,
    SyncResult,
)
from broker.groups.record import BadGroupRecord, GroupRecord
from broker.groups.states import ConsumerGroupState, GroupState

__all__ = (
    "CLASSIC_TYPE",
    "BadGroupRecord",
    "ConsumerConfig",
    "ConsumerGroupState",
    "ConsumerMemberDescription",
    "GroupChange",
    "GroupConfig",
    "GroupCoordinator",
    "GroupDescription",
    "GroupOverview",
    "GroupRecord",
    "GroupState",
    "Groups",
    "HeartbeatRequest",
    "HeartbeatResult",
    "JoinRequest",
    "JoinResult",
    "LeaveRequest",
    "LeaveResult",
    "LeavingMember",
    "MigrationPolicy",
    "StoredGroup",
    "SyncRequest",
    "SyncResult",
)
