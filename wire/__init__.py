"""The Kafka protocol as bytes: framing, the API table, codecs and record batches.

This package imports no other package of the project.
"""

from wire import native

native.install()
