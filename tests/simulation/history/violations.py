"""The kinds of violation that the history checker reports."""

from dataclasses import dataclass

LOST_COMMIT = "an acknowledged commit is incomplete"
DURABLE_ABORTED = "the broker aborted a durable transaction that had acknowledged writes"
LOST_PLAIN = "an acknowledged record is missing"
ABORTED_VISIBLE = "a record of an aborted transaction is visible"
TORN = "a transaction is partly visible"
CONTRADICTION = "commit and abort of one transaction were both acknowledged"
DUPLICATE = "a record is duplicated"
STRANGER = "the log has a record that no producer sent"
MISPLACED = "a record is in the wrong partition"
DISORDER = "a producer's records are not in the order of its sends"
OFFSETS_BACK = "a reader's offsets do not increase"
RETRACTED = "a record that a reader saw has disappeared"
BLOCKED = "the last stable offset stays behind the high watermark with no open transaction"
UNREADABLE = "a reader's position does not reach the end"
MARKERS = "a partition has more offsets than records were sent to it"
UNUSABLE = "a transactional id cannot be used any more"
WRONG_OFFSET = "a group's committed offset is not that of its last committed transaction"
MOVED = "a record's offset differs from the acknowledged one"
SKIPPED = "a reader skipped a record that is in the log"
GHOST = "a reader received a record that is not in the log"
WENT_BACK = "a monotonic offset decreased"
BEHIND = "a high watermark is below what was acknowledged before"
UNDECIDED = "a reader passed a record before its transaction's commit was requested"
HELD_BACK = "the last stable offset stays at a transaction that has ended"
TORN_IN_TIME = "a transaction was visible in one partition and still undecided in another"
FENCED_COMMIT = "a fenced producer committed a transaction"
FENCED_WRITE = "the log has a record from a fenced producer"
STALE_OFFSET = "OffsetFetch returned a stale committed offset"
GAP = "the transactions that advanced a group's offset are not contiguous"
TWICE = "a record was processed twice by an exactly-once loop"
UNPROCESSED = "a group's offset is past a record that its exactly-once loop did not process"
SNAPSHOT_TORN = "N1: a snapshot has part of a transaction, or an aborted record"
SNAPSHOT_NO_INSTANT = "N2: a snapshot's transactions are not those of one instant during its request"
SNAPSHOT_OFFSET = "N3: a snapshot's consumer offset is not that of its transactions"
SNAPSHOT_BEHIND = "N4: a snapshot lacks a write that was acknowledged before its request"
G0 = "G0: write-write dependencies form a cycle"
G1A = "G1a: a transaction read what an aborted one wrote"
G1B = "G1b: a transaction read an intermediate value of another transaction"
G1C = "G1c: write-write and write-read dependencies form a cycle"
LOST_UPDATE = "lost update: two transactions read one version of a key, and both wrote after it"
CYCLE = "dependencies that include a read-write edge form a cycle"
NOT_A_PREFIX = "a transaction read the values of a key in the wrong order"


@dataclass(frozen=True, slots=True)
class Violation:
    kind: str
    detail: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.detail}"
