"""What the job reads for one table, and how it writes it. See docs/guides/tables.md."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from pyspark_sealog.errors import OptionError
from pyspark_sealog.option_parsing import COLUMN_OPTIONS, Options
from pyspark_sealog.source.options import SourceOptions, registry_settings, source_options
from wire.schemas.settings import RegistrySettings

MODES: Final = ("append", "upsert", "cdc")
REGISTRY_FORMATS: Final = ("avro", "protobuf")
FORMATS: Final = ("binary", "string", "json", "connect-json", *REGISTRY_FORMATS)
DEFAULT_DELETE_RETENTION_HOURS: Final = 7 * 24.0
_OFFSETS_PER_TASK: Final = 1_000_000
_OWN_OPTIONS: Final = (
    *("subscribe", "subscribePattern", "assign", "segments", "wholeTransactions"),
    *(name for name in COLUMN_OPTIONS if not name.startswith("schema.registry.")),
    *("startingOffsets", "startingTimestamp", "startingOffsetsByTimestamp"),
    *("endingOffsets", "endingTimestamp", "endingOffsetsByTimestamp"),
    *("maxOffsetsPerTrigger", "minOffsetsPerTrigger", "kafka.isolation.level"),
)


@dataclass(frozen=True, slots=True)
class Format:
    """The format of keys or values. `schema` is a DDL string such as "id bigint, name string", for JSON only."""

    name: str = "binary"
    schema: str | None = None

    def __post_init__(self) -> None:
        if self.name not in FORMATS:
            raise OptionError(f"the format {self.name!r} is not one of {', '.join(FORMATS)}")
        if (self.name == "json") != (self.schema is not None):
            raise OptionError("the format json needs a schema, and no other format takes one")

    @property
    def is_self_describing(self) -> bool:
        """Whether each record names or carries its schema."""
        return self.name in ("connect-json", *REGISTRY_FORMATS)


@dataclass(frozen=True, slots=True)
class TableSettings:
    """The flags of `python -m pyspark_sealog.tables` for one topic.

    Raises:
        OptionError: An option is invalid, or is one that the job sets itself.
    """

    topic: str
    options: Mapping[str, str]
    """Options of the source, such as `kafka.bootstrap.servers` and `schema.registry.url`."""
    mode: str = "append"
    key: Format = field(default_factory=Format)
    value: Format = field(default_factory=Format)
    max_offsets_per_batch: int = 0
    """0 for no limit. With a limit, the versions between two snapshots can hold parts of transactions."""
    compact_every: int = 20
    """The number of batches between two compactions, or 0 for none."""
    starting_offsets: Mapping[int, int] | None = None
    """By partition, where to start if the table has no position."""
    max_dead_letter_percent: float = 100.0
    delete_retention_hours: float = DEFAULT_DELETE_RETENTION_HOURS
    rejected_schemas: tuple[int, ...] = ()
    """The schema ids whose records become dead letters."""
    mixed_types: bool = False
    """Accept records of unrelated types, with one column per type."""
    rewrite: bool = True
    """Rewrite the table if a column's type cannot be changed in place."""
    ignore_truncates: bool = False

    def __post_init__(self) -> None:
        if self.mode not in MODES:
            raise OptionError(f"the mode {self.mode!r} is not one of {', '.join(MODES)}")
        if self.mode == "cdc" and self.value.name in ("binary", "string"):
            raise OptionError("--mode cdc needs --value-format avro or connect-json, or --value-schema")
        given = {name.lower() for name in self.options}
        for name in _OWN_OPTIONS:
            if name.lower() in given:
                raise OptionError(f"option {name} cannot be set, because the table job controls it")
        self.source()
        if self.key.name in REGISTRY_FORMATS or self.value.name in REGISTRY_FORMATS:
            self.registry()

    @property
    def is_keyed(self) -> bool:
        """Whether the table has one row per key."""
        return self.mode != "append"

    @property
    def has_writer_schemas(self) -> bool:
        """Whether the records decide the table's columns."""
        return self.key.is_self_describing or self.value.is_self_describing

    def source(self) -> SourceOptions:
        """Return the options with which the job reads the topic's records as bytes."""
        own = {
            "subscribe": self.topic,
            "wholeTransactions": "true",
            "columns": "key,value,partition,offset,timestamp",
        }
        options = source_options({**self.options, **own}, streaming=False)
        return replace(
            options, max_records_per_partition=options.max_records_per_partition or _OFFSETS_PER_TASK
        )

    def registry(self) -> RegistrySettings:
        return registry_settings(Options(self.options))
