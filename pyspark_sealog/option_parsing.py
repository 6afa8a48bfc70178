"""The names of all options, and typed access to their values. See docs/reference/spark-options.md."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from typing import Final, TypeVar

from pyspark_sealog.errors import OptionError

T = TypeVar("T")

COLUMN_OPTIONS: Final = (
    "includeHeaders",
    "columns",
    "keyFormat",
    "valueFormat",
    "keySubject",
    "valueSubject",
    "keySchemaVersion",
    "valueSchemaVersion",
    "keyMessage",
    "valueMessage",
    "decodeMode",
    "schema.registry.url",
    "schema.registry.basic.auth.user.info",
    "schema.registry.ssl.truststore.location",
    "schema.registry.timeout.ms",
)
SEGMENT_OPTIONS: Final = (
    "segments",
    "subscribe",
    "subscribePattern",
    "failOnDataLoss",
    "minPartitions",
    *COLUMN_OPTIONS,
)
SOURCE_OPTIONS: Final = (
    "subscribe",
    "subscribePattern",
    "assign",
    "startingOffsets",
    "endingOffsets",
    "startingTimestamp",
    "endingTimestamp",
    "startingOffsetsByTimestamp",
    "endingOffsetsByTimestamp",
    "startingOffsetsByTimestampStrategy",
    "failOnDataLoss",
    "minPartitions",
    "maxRecordsPerPartition",
    "maxOffsetsPerTrigger",
    "minOffsetsPerTrigger",
    "maxTriggerDelay",
    "wholeTransactions",
    "remoteStorage",
    *COLUMN_OPTIONS,
)
STORE_OPTION_PREFIX: Final = "remoteStorage."
"""Options with this prefix go to the object store's client, which checks their names."""
SINK_OPTIONS: Final = ("topic", "sinkId", "batchId")
SECURITY_OPTIONS: Final = (
    "kafka.security.protocol",
    "kafka.sasl.mechanism",
    "kafka.sasl.jaas.config",
    "kafka.sasl.oauthbearer.token.endpoint.url",
    "kafka.sasl.oauthbearer.client.credentials.client.id",
    "kafka.sasl.oauthbearer.client.credentials.client.secret",
    "kafka.sasl.oauthbearer.scope",
    "kafka.ssl.truststore.type",
    "kafka.ssl.truststore.location",
    "kafka.ssl.truststore.certificates",
    "kafka.ssl.keystore.type",
    "kafka.ssl.keystore.location",
    "kafka.ssl.keystore.certificate.chain",
    "kafka.ssl.keystore.key",
    "kafka.ssl.key.password",
    "kafka.ssl.endpoint.identification.algorithm",
)
CLIENT_OPTIONS: Final = (
    "kafka.bootstrap.servers",
    "kafka.client.id",
    "kafka.isolation.level",
    "kafka.default.api.timeout.ms",
    "kafka.request.timeout.ms",
    "kafka.max.partition.fetch.bytes",
    "kafka.fetch.max.wait.ms",
    "kafka.check.crcs",
    "kafka.compression.type",
    "kafka.batch.size",
    "kafka.max.request.size",
    "kafka.transaction.timeout.ms",
    *SECURITY_OPTIONS,
)
SPARK_OPTIONS: Final = ("checkpointLocation", "queryName")
"""Spark passes these of its own along with the user's options."""

IGNORED_OPTIONS: Final = (
    "fetchOffset.numRetries",
    "fetchOffset.retryIntervalMs",
    "groupIdPrefix",
    "kafkaConsumer.pollTimeoutMs",
    "kafka.acks",
    "kafka.buffer.memory",
    "kafka.client.dns.lookup",
    "kafka.client.rack",
    "kafka.connections.max.idle.ms",
    "kafka.delivery.timeout.ms",
    "kafka.enable.idempotence",
    "kafka.fetch.max.bytes",
    "kafka.fetch.min.bytes",
    "kafka.group.id",
    "kafka.heartbeat.interval.ms",
    "kafka.linger.ms",
    "kafka.max.block.ms",
    "kafka.max.in.flight.requests.per.connection",
    "kafka.max.poll.interval.ms",
    "kafka.max.poll.records",
    "kafka.metadata.max.age.ms",
    "kafka.receive.buffer.bytes",
    "kafka.reconnect.backoff.max.ms",
    "kafka.reconnect.backoff.ms",
    "kafka.retries",
    "kafka.retry.backoff.ms",
    "kafka.sasl.login.callback.handler.class",
    "kafka.send.buffer.bytes",
    "kafka.session.timeout.ms",
)
"""Tuning options of the Kafka connector. Ignoring them changes no result, so existing jobs may keep them."""

USE_FROM_JSON: Final = (
    "parse JSON with Spark's from_json, as in from_json(col('value').cast('string'), schema)"
)
_USE_PEM: Final = "JKS and PKCS #12 stores cannot be read; convert the store to PEM and set its type to PEM"
REJECTED_OPTIONS: Final = {
    "provider": "Spark sets it for CREATE TABLE, which cannot work; use CREATE TEMPORARY VIEW ... USING sealog",
    "keySchema": USE_FROM_JSON,
    "valueSchema": USE_FROM_JSON,
    "newCheckpoint": "the sink never skips a batch that it cannot verify; give a new checkpoint a new sinkId",
    "kafka.auto.offset.reset": "use startingOffsets",
    "kafka.enable.auto.commit": "Spark stores offsets in the query's checkpoint",
    "kafka.key.deserializer": "keys are read as bytes; convert them with DataFrame functions",
    "kafka.value.deserializer": "values are read as bytes; convert them with DataFrame functions",
    "kafka.key.serializer": "the key column must be binary or string",
    "kafka.value.serializer": "the value column must be binary or string",
    "kafka.interceptor.classes": "the connector does not run Java classes",
    "kafka.partitioner.class": "the connector does not run Java classes; add a partition column",
    "kafka.ssl.truststore.password": _USE_PEM,
    "kafka.ssl.keystore.password": _USE_PEM,
    "kafka.transactional.id": "the sink derives its transactional ids from sinkId",
}
"""Options that cannot be honoured, with what to do instead."""


class Options:
    """The options of one source or sink. Names are case-insensitive, as everywhere in Spark.

    Args:
        options: The options as Spark passes them.
        known: The valid names. The default covers source and sink, so one dictionary can configure both.

    Raises:
        OptionError: A name is unknown or rejected. All methods raise it for an invalid value.
    """

    def __init__(
        self,
        options: Mapping[str, str],
        known: Iterable[str] = (*SOURCE_OPTIONS, *SINK_OPTIONS, *CLIENT_OPTIONS, *IGNORED_OPTIONS),
    ) -> None:
        self._values = {name.lower(): value for name, value in options.items()}
        for name, advice in REJECTED_OPTIONS.items():
            if name in self:
                raise OptionError(f"option {name} is not supported: {advice}")
        valid = {name.lower(): name for name in (*known, *SPARK_OPTIONS)}
        for name in self._values:
            if name not in valid and not (
                name.startswith(STORE_OPTION_PREFIX.lower()) and "remotestorage" in valid
            ):
                similar = difflib.get_close_matches(name, valid, 1)
                hint = (
                    f"did you mean {valid[similar[0]]}?" if similar else "see docs/reference/spark-options.md"
                )
                raise OptionError(f"unknown option {name}; {hint}")

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._values

    def get(self, name: str) -> str | None:
        """Return the value as given, or None."""
        return self._values.get(name.lower())

    def with_prefix(self, prefix: str) -> dict[str, str]:
        """Return the options whose names start with `prefix`, by the rest of their names in lower case."""
        return {
            name[len(prefix) :]: value
            for name, value in self._values.items()
            if name.startswith(prefix.lower())
        }

    def names(self, name: str) -> tuple[str, ...]:
        """Return the items of a comma-separated list, without blanks."""
        return tuple(item.strip() for item in (self.get(name) or "").split(",") if item.strip())

    def integer(self, name: str, default: int, *, minimum: int = 0, maximum: int = (1 << 63) - 1) -> int:
        """Return an integer within the inclusive limits."""
        text = self.get(name)
        if text is None:
            return default
        try:
            value = int(text)
        except ValueError:
            raise OptionError(f"option {name}: {text!r} is not an integer") from None
        if not minimum <= value <= maximum:
            raise OptionError(f"option {name}: {value} is not between {minimum} and {maximum}")
        return value

    def boolean(self, name: str, default: bool) -> bool:
        """Return the value of an option that is `true` or `false`."""
        return self.choice(name, {"true": True, "false": False}, default)

    def choice(self, name: str, choices: Mapping[str, T], default: T) -> T:
        """Return the entry of `choices`, whose keys are lower case, that the option selects."""
        text = self.get(name)
        if text is None:
            return default
        if text.strip().lower() not in choices:
            raise OptionError(f"option {name}: {text!r} is not one of {', '.join(choices)}")
        return choices[text.strip().lower()]
