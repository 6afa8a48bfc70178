"""The `kafka.*` options: broker addresses, TLS and SASL, timeouts and size limits."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from pyspark_sealog.errors import OptionError
from pyspark_sealog.option_parsing import SECURITY_OPTIONS, Options
from wire.addresses import join_address, split_address
from wire.client import ClientSecurity
from wire.records.batch import (
    COMPRESSION_GZIP,
    COMPRESSION_LZ4,
    COMPRESSION_NONE,
    COMPRESSION_SNAPPY,
    COMPRESSION_ZSTD,
)

READ_UNCOMMITTED: Final = 0
READ_COMMITTED: Final = 1

_ISOLATION_LEVELS: Final = {"read_uncommitted": READ_UNCOMMITTED, "read_committed": READ_COMMITTED}
_COMPRESSION_TYPES: Final = {
    "none": COMPRESSION_NONE,
    "gzip": COMPRESSION_GZIP,
    "snappy": COMPRESSION_SNAPPY,
    "lz4": COMPRESSION_LZ4,
    "zstd": COMPRESSION_ZSTD,
}
_INT32_MAX: Final = (1 << 31) - 1
_MIB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """The parsed `kafka.*` options. Spark pickles them and sends them to the executors."""

    servers: tuple[str, ...]
    security: ClientSecurity
    client_id: str
    isolation_level: int
    api_timeout_s: float
    request_timeout_s: float
    fetch_bytes: int
    fetch_max_wait_ms: int
    check_crcs: bool
    compression: int
    batch_bytes: int
    request_bytes: int
    transaction_timeout_ms: int

    @property
    def servers_text(self) -> str:
        """The bootstrap servers as `HOST:PORT,...`, for messages."""
        return ",".join(self.servers)


def client_settings(given: Mapping[str, str], *, need_servers: bool = True) -> ClientSettings:
    """Parse the `kafka.*` options among the options of a source or sink.

    Raises:
        OptionError: An option is unknown, missing or invalid.
    """
    options = Options(given)

    def int32(name: str, default: int, minimum: int = 1) -> int:
        return options.integer(name, default, minimum=minimum, maximum=_INT32_MAX)

    servers = tuple(map(_address, options.names("kafka.bootstrap.servers")))
    if need_servers and not servers:
        raise OptionError("option kafka.bootstrap.servers is required: give HOST:PORT of one or more brokers")
    return ClientSettings(
        servers=servers,
        security=_security(options),
        client_id=options.get("kafka.client.id") or "pyspark-sealog",
        isolation_level=options.choice("kafka.isolation.level", _ISOLATION_LEVELS, READ_COMMITTED),
        api_timeout_s=int32("kafka.default.api.timeout.ms", 60_000) / 1000,
        request_timeout_s=int32("kafka.request.timeout.ms", 30_000) / 1000,
        fetch_bytes=int32("kafka.max.partition.fetch.bytes", 8 * _MIB),
        fetch_max_wait_ms=int32("kafka.fetch.max.wait.ms", 500, minimum=0),
        check_crcs=options.boolean("kafka.check.crcs", True),
        compression=options.choice("kafka.compression.type", _COMPRESSION_TYPES, COMPRESSION_NONE),
        batch_bytes=int32("kafka.batch.size", _MIB // 2, minimum=0),
        request_bytes=int32("kafka.max.request.size", 8 * _MIB),
        transaction_timeout_ms=int32("kafka.transaction.timeout.ms", 300_000),
    )


def _security(options: Options) -> ClientSecurity:
    properties = {
        name.removeprefix("kafka."): value
        for name in SECURITY_OPTIONS
        if (value := options.get(name)) is not None
    }
    try:
        return ClientSecurity.from_properties(properties)
    except ValueError as error:
        raise OptionError(f"invalid security options (their names start with 'kafka.'): {error}") from None


def _address(text: str) -> str:
    # Kafka's clients accept and ignore a listener prefix such as PLAINTEXT://.
    with suppress(ValueError):
        host, port = split_address(text.rpartition("://")[2])
        if port:
            return join_address(host, port)
    raise OptionError(f"option kafka.bootstrap.servers: {text!r} is not HOST:PORT")
