"""Field types that the decoder checks beyond their Python type."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

NonNegative = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Port = Annotated[int, Meta(ge=0, le=65535)]
