"""On-disk storage: the disk interface, segments, range logs, producer state, flushing and recovery.

This package depends only on `wire`. It stores batches and reports what is durable; it does not decide the outcome
of transactions.
"""

from wire import native

native.install()
