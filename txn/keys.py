"""The key layout of the metadata store. See docs/design.md, "Metadata store".

All keys are built and parsed here. Numbers are zero-padded, so key order is numeric order. Names that may contain
"/" (sinks, group ids) are either escaped or placed last in the key.
"""

from __future__ import annotations

from functools import lru_cache
from urllib.parse import quote, unquote
from uuid import UUID

NODE = "/node"
NODES = "/nodes/"
RECOVERIES = "/recoveries"
"""The random ids of the unsafe recoveries that the cluster has gone through."""
PRODUCER_IDS = "/producer-ids"
BROKER_CONFIGS = "/broker-config/"
GROUP_CONFIGS = "/group-config/"
GROUP_CONFIG_OWNERS = "/group-config-owner/"
SECURITY = "/security/"
USERS = SECURITY + "user/"
BACKUP = "/backup"

TOPICS = "/topic/"
RANGES = "/range/"
LEADER_EPOCHS = "/leader-epochs/"
GROUP_NUMBERS = "/group-numbers"
LOG_STARTS = "/log-start/"
TIERED = "/tiered/"
GROUPS = "/group/"
PENDING_OFFSETS = "/pending-offset/"
VOTES = "/vote/"
VETOES = "/veto/"
SUPERSEDED = "/superseded/"
SHARE_PARTITIONS = "/share/"
LAST_OUTCOMES = "/last-outcomes"
LAST = "\U0010ffff"
"""Appended to a prefix, this gives an upper bound for the keys under that prefix."""
TXN_GROUPS = "/txn-group/"
SINKS = "/sink/"

TxnKey = tuple[int, int, int]
"""(producer id, epoch, txn_seq): identifies a transaction in the journal and in every batch it wrote."""


_TXN = "%019d/%05d/%020d"
_TERM_SHIFT = 32
_SHARD_SHIFT = 53


def first_seq(shard: int, term: int) -> int:
    """Return the first txn_seq of a coordinator term.

    A txn_seq has 10 bits for the shard, 21 for the term and 32 for a counter. It therefore names its coordinator, and
    is not reused even if a crash loses its transaction's record.
    """
    return (shard << _SHARD_SHIFT) + (term << _TERM_SHIFT) + 1


def seqs_of_term(shard: int, term: int) -> range:
    """Return all txn_seqs of a coordinator term. A term that does not fit its field has none."""
    first = first_seq(shard, term)
    return range(first, min(first_seq(shard, term + 1), first_seq(shard + 1, 0)) - 1)


def shard_of_seq(txn_seq: int) -> int:
    """Return the coordinator shard of a transaction."""
    return txn_seq >> _SHARD_SHIFT


def shard_participant(shard: int) -> int:
    """Return the id under which a shard's consumer groups take part in transactions. Ranges have positive ids."""
    return -1 - shard


def shard_of_participant(participant: int) -> int:
    """The inverse of `shard_participant`."""
    return -1 - participant


def broker_config(level: str) -> str:
    return BROKER_CONFIGS + level


def group_config(group_id: str) -> str:
    """Return the key of a consumer group's own settings, which outlive the group."""
    return GROUP_CONFIGS + group_id


def cluster_node(node_id: int) -> str:
    """Return the key of a node's membership record. `NODE`, in contrast, holds the cluster id."""
    return f"{NODES}{node_id:010d}"


def parse_cluster_node(path: str) -> int:
    return int(path[len(NODES) :])


def parse_txn(path: str) -> TxnKey:
    """Return the transaction that a `/pending-offset/`, `/superseded/`, `/vote/` or `/veto/` key belongs to."""
    _, _, producer_id, epoch, txn_seq = path.split("/")[:5]
    return int(producer_id), int(epoch), int(txn_seq)


def topic(name: str) -> str:
    return TOPICS + name


def leader_epochs(group: int) -> str:
    """Return the key that holds the leader epoch of a Raft group, together with those of up to 127 others."""
    return f"{LEADER_EPOCHS}{group // 128:08d}"


def replicated_range(group: int) -> str:
    """Return the key of the range that Raft group `group` replicates."""
    return f"{RANGES}{group:020d}"


SEGMENTS_PER_RANGE = 1 << 32
"""Segment ids are unique in a cluster. A range's ids start at its Raft group id times this constant."""


def parse_range(path: str) -> int:
    return int(path[len(RANGES) :])


def tiered(topic_id: bytes) -> str:
    return TIERED + topic_id.hex()


def log_starts(name: str) -> str:
    return LOG_STARTS + name


def txn_group(sink: str, batch: int) -> str:
    return f"{TXN_GROUPS}{quote(sink, safe='')}/{batch:019d}"


def parse_txn_group(path: str) -> tuple[str, int]:
    """Return (sink, batch)."""
    _, _, escaped, batch = path.split("/")
    return unquote(escaped), int(batch)


def sink(name: str) -> str:
    return f"{SINKS}{quote(name, safe='')}"


def group_state(group_id: str) -> str:
    return f"{GROUPS}{quote(group_id, safe='')}/state"


@lru_cache(maxsize=1_024)  # needed for each partition of a request
def group_offsets(group_id: str) -> str:
    """Return the prefix of a consumer group's committed offsets."""
    return f"{GROUPS}{quote(group_id, safe='')}/offset/"


def group_offset(group_id: str, topic_id: UUID, partition: int) -> str:
    return f"{group_offsets(group_id)}{topic_id.hex}/{partition:010d}"


def pending_offset(key: TxnKey, group_id: str, topic_id: UUID, partition: int) -> str:
    """Return the key of an offset that a transaction holds, in the shard of the consumer group."""
    transaction = _TXN % key
    return f"{PENDING_OFFSETS}{transaction}/{quote(group_id, safe='')}/{topic_id.hex}/{partition:010d}"


def parse_partition(path: str) -> tuple[UUID, int]:
    """Return the (topic id, partition) of a committed or pending offset."""
    _, topic_id, partition = path.rsplit("/", 2)
    return UUID(topic_id), int(partition)


def parse_pending_offset(path: str) -> tuple[TxnKey, str, UUID, int]:
    """Return (transaction, group id, topic id, partition)."""
    return parse_txn(path), unquote(path.split("/")[5]), *parse_partition(path)


def vote(key: TxnKey) -> str:
    """Return the key of the vote of a consumer group's shard on a transaction."""
    return VOTES + _TXN % key


def veto(key: TxnKey) -> str:
    """Return the key that makes a share group's shard vote no on a transaction."""
    return VETOES + _TXN % key


def superseded(key: TxnKey) -> str:
    """Return the key which shows that an open transaction had pending offsets in a shard."""
    return SUPERSEDED + _TXN % key


def last_veto(key: TxnKey) -> str:
    """Return the key of the highest txn_seq of this transaction's coordinator shard that got a veto as its vote."""
    return f"/last-veto/{shard_of_seq(key[2]):04d}"


def share_partition(group_id: str, topic_id: UUID, partition: int) -> str:
    return f"{SHARE_PARTITIONS}{quote(group_id, safe='')}/{topic_id.hex}/{partition:010d}"


def parse_share_partition(path: str) -> tuple[str, tuple[UUID, int]]:
    """Return (group id, (topic id, partition))."""
    return unquote(path.split("/")[2]), parse_partition(path)


MEMBER = "member"
ASSIGNMENT = "assignment"
OFFSET_PART = "offset/"


def group_members(group_id: str, kind: str) -> str:
    """Return the prefix of a consumer group's MEMBER or ASSIGNMENT records."""
    return f"{GROUPS}{quote(group_id, safe='')}/{kind}/"


def group_member(group_id: str, kind: str, member_id: str) -> str:
    """Return the key of a KIP-848 member's subscription (MEMBER) or assignment (ASSIGNMENT) record."""
    return group_members(group_id, kind) + quote(member_id, safe="")


def parse_group_member(rest: str) -> tuple[str, str]:
    """Split the remainder from `parse_group` into (kind, member id). The id is empty for the group's state record."""
    kind, _, escaped = rest.partition("/")
    return kind, unquote(escaped)


def parse_group(path: str) -> tuple[str, str]:
    """Split a key under `/group/` into (group id, remainder)."""
    escaped, rest = path[len(GROUPS) :].split("/", 1)
    return unquote(escaped), rest
