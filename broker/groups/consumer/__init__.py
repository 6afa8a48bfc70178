"""The consumer group protocol of KIP-848: the broker computes assignments and members reconcile incrementally.

`broker.groups.groups` routes the requests. `member` and `reconcile` hold the member state machine, `group` the group
state, and `core` the assignment, timers and persistence. `heartbeat` serves KIP-848 members; `classic_members` and
`migration` serve classic members during an upgrade or downgrade. After a load, members continue with the same epochs
and assignments.
"""
