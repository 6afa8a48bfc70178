"""Importing this package registers all comparison cases in `cases.CASES`."""

from tests.system.compare.suites import (  # noqa: F401
    administration,
    consumer_groups,
    data,
    group_offsets,
    groups,
    produce,
    records,
    security,
    settings,
    share_groups,
    transactional_writes,
    transactions,
    transactions_described,
)
