"""The options of the sink. See docs/reference/spark-options.md, "Sink"."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from pyspark_sealog.client.settings import ClientSettings, client_settings
from pyspark_sealog.errors import OptionError
from pyspark_sealog.option_parsing import Options

MAX_SINK_ID_LENGTH: Final = 200


@dataclass(frozen=True, slots=True)
class SinkOptions:
    """The parsed options of one sink."""

    client: ClientSettings
    topic: str | None
    """The destination of all rows. If None, each row names its topic in the `topic` column."""
    sink_id: str | None
    batch_id: int | None
    checkpoint_location: str | None


def sink_options(given: Mapping[str, str], *, streaming: bool) -> SinkOptions:
    """Parse and check the options without contacting a broker.

    Raises:
        OptionError: An option is unknown, missing, invalid or in conflict with another one.
    """
    options = Options(given)
    sink_id = options.get("sinkId")
    if sink_id is not None and not 1 <= len(sink_id) <= MAX_SINK_ID_LENGTH:
        raise OptionError(f"option sinkId must have 1 to {MAX_SINK_ID_LENGTH} characters")
    batch_id = options.integer("batchId", 0) if "batchId" in options else None
    if streaming and batch_id is not None:
        raise OptionError(
            "option batchId is only valid for batch writes: a streaming query numbers its batches"
        )
    if not streaming and (sink_id is None) != (batch_id is None):
        raise OptionError(
            "a batch write needs both sinkId and batchId, or neither: together they identify it"
        )
    topic = options.get("topic")
    if topic is not None and not (topic := topic.strip()):
        raise OptionError("option topic is empty")
    return SinkOptions(client_settings(given), topic, sink_id, batch_id, options.get("checkpointLocation"))
