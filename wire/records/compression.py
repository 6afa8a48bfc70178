"""Kafka's compression codecs, with a limit on the size of the output.

`decompress` never holds more than `max_bytes` of output, whatever size the data declares. The codecs release the GIL,
so large batches can be handled in a worker thread. Every client can read what `compress` writes.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import cramjam
import lz4.frame

from wire.errors import ErrorCode, KafkaError
from wire.framing import anonymous_memory
from wire.records.batch import (
    COMPRESSION_GZIP,
    COMPRESSION_LZ4,
    COMPRESSION_NONE,
    COMPRESSION_SNAPPY,
    COMPRESSION_ZSTD,
)

CODECS: Final = {
    "uncompressed": COMPRESSION_NONE,
    "gzip": COMPRESSION_GZIP,
    "snappy": COMPRESSION_SNAPPY,
    "lz4": COMPRESSION_LZ4,
    "zstd": COMPRESSION_ZSTD,
}
"""By their names in the topic setting `compression.type`."""
DEFAULT_LEVELS: Final = {COMPRESSION_GZIP: -1, COMPRESSION_LZ4: 9, COMPRESSION_ZSTD: 3}
"""Kafka's defaults. For lz4, Kafka's default selects the fast compressor and every other level the slow one."""

_STREAMS: Final[dict[int, Any]] = {COMPRESSION_GZIP: cramjam.gzip, COMPRESSION_ZSTD: cramjam.zstd}
_OUTPUT_FULL: Final = "failed to write whole buffer"  # cramjam has no exception type for this
_SCRATCH_BYTES: Final = 1 << 20
_scratch_buffers: Final[list[memoryview]] = []
"""Reused output buffers: allocating and zeroing one costs more than decompressing a typical batch."""
_MIN_BLOCK_BYTES: Final = 1 << 10
"""A block counts as at least this much against the limit, which bounds the Python loops over blocks."""

# The stream format of snappy-java, which the Java client writes: this header, then length-prefixed raw blocks.
_XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
_XERIAL_HEADER_SIZE: Final = 16
_XERIAL_VERSIONS: Final = struct.pack(">ii", 1, 1)
_XERIAL_BLOCK_SIZE: Final = 32 << 10
_XERIAL_LENGTH: Final = struct.Struct(">i")

_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"
_LZ4_LENGTH: Final = struct.Struct("<I")
_LZ4_INDEPENDENT, _LZ4_BLOCK_CHECKSUM, _LZ4_CONTENT_SIZE, _LZ4_CONTENT_CHECKSUM = 0x20, 0x10, 0x08, 0x04


class OutputLimitError(KafkaError):
    """The data decompresses to more than the caller allows."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(ErrorCode.corrupt_message, f"records decompress to more than {max_bytes} bytes")


def decompress(compression: int, data: bytes | memoryview, max_bytes: int) -> bytes:
    """Return the uncompressed records section of a batch. Raises as `decompress_view`."""
    return bytes(decompress_view(compression, data, max_bytes))


def decompress_view(compression: int, data: bytes | memoryview, max_bytes: int) -> bytes | memoryview:
    """Like `decompress`, but large results are not copied into a `bytes` object, which would hold the GIL.

    Raises:
        OutputLimitError: The output would exceed `max_bytes`.
        KafkaError: CORRUPT_MESSAGE for damaged data, UNSUPPORTED_COMPRESSION_TYPE for an unknown codec.
    """
    if compression == COMPRESSION_NONE:
        return data
    if compression == COMPRESSION_LZ4:
        return _decompress_lz4(memoryview(data), max_bytes)
    if len(data) <= _SCRATCH_BYTES or max_bytes <= _SCRATCH_BYTES:
        try:
            scratch = _scratch_buffers.pop()
        except IndexError:
            scratch = memoryview(bytearray(_SCRATCH_BYTES))
        try:
            return bytes(scratch[: _decompress_into(compression, data, scratch[:max_bytes])])
        except OutputLimitError:
            if max_bytes <= _SCRATCH_BYTES:
                raise
        finally:
            _scratch_buffers.append(scratch)
    # The kernel provides only the pages that are written to.
    output = anonymous_memory(max_bytes)
    return output[: _decompress_into(compression, data, output)]


def _decompress_lz4(data: memoryview, max_bytes: int) -> bytes | memoryview:
    """Decompress one lz4 frame. The `lz4` package is used because cramjam copies the data twice more."""
    context = lz4.frame.create_decompression_context()
    output: memoryview | None = None
    written = 0
    while True:
        try:
            piece, consumed, is_complete = lz4.frame.decompress_chunk(context, data, _SCRATCH_BYTES)
        except RuntimeError as error:
            raise _corrupt(f"records do not decompress: {error}") from None
        if written + len(piece) > max_bytes:
            raise OutputLimitError(max_bytes)
        if is_complete and consumed != len(data):
            raise _corrupt("the lz4 frame does not end where the batch ends")
        if not (is_complete or piece or consumed):
            raise _corrupt("the lz4 frame is cut off")
        if output is None:
            if is_complete:
                return bytes(piece)
            output = anonymous_memory(max(1, max_bytes))
        output[written : written + len(piece)] = piece
        written += len(piece)
        if is_complete:
            return output[:written]
        data = data[consumed:]


def _decompress_into(compression: int, data: bytes | memoryview, output: memoryview) -> int:
    try:
        if compression == COMPRESSION_SNAPPY:
            return _decompress_snappy(memoryview(data), output)
        codec = _STREAMS.get(compression)
        if codec is None:
            raise KafkaError(ErrorCode.unsupported_compression_type, f"compression type {compression}")
        return int(codec.decompress_into(data, output))
    except cramjam.DecompressionError as error:
        if _OUTPUT_FULL in str(error):
            raise OutputLimitError(len(output)) from None
        raise _corrupt(f"records do not decompress: {error}") from None


def _decompress_snappy(data: memoryview, output: memoryview) -> int:
    if bytes(data[: len(_XERIAL_MAGIC)]) != _XERIAL_MAGIC:
        return _decompress_snappy_block(data, output, 0)
    position = _XERIAL_HEADER_SIZE
    if len(data) < position:
        raise _corrupt("snappy stream header cut off")
    if _XERIAL_LENGTH.unpack_from(data, len(_XERIAL_MAGIC))[0] < 1:
        raise _corrupt("snappy stream of a version that the Java client rejects")
    written = blocks = 0
    while position < len(data):
        if blocks * _MIN_BLOCK_BYTES > len(output):
            raise OutputLimitError(len(output))
        if len(data) - position < _XERIAL_LENGTH.size:
            raise _corrupt("snappy block length cut off")
        (length,) = _XERIAL_LENGTH.unpack_from(data, position)
        position += _XERIAL_LENGTH.size
        if not 0 <= length <= len(data) - position:
            raise _corrupt(f"snappy block of {length} bytes with {len(data) - position} left")
        written += _decompress_snappy_block(data[position : position + length], output, written)
        position += length
        blocks += 1
    return written


def _decompress_snappy_block(block: memoryview, output: memoryview, start: int) -> int:
    if cramjam.snappy.decompress_raw_len(block) > len(output) - start:
        raise OutputLimitError(len(output))
    return int(cramjam.snappy.decompress_raw_into(block, output[start:]))


def check_lz4_frame(data: memoryview, max_bytes: int) -> None:
    """Reject lz4 data that decompresses here but that the Java client cannot read.

    The Java client reads exactly one standard frame of independent blocks.

    Raises:
        OutputLimitError: The frame has more blocks than `max_bytes` of output justify.
        KafkaError: CORRUPT_MESSAGE.
    """
    if len(data) < 7 or bytes(data[:4]) != _LZ4_MAGIC:
        raise _corrupt("the records are not an lz4 frame")
    flags = data[4]
    if not flags & _LZ4_INDEPENDENT:
        raise _corrupt("the blocks of the lz4 frame depend on each other")
    position = 15 if flags & _LZ4_CONTENT_SIZE else 7
    for _ in range(max_bytes // _MIN_BLOCK_BYTES + 2):
        if position + _LZ4_LENGTH.size > len(data):
            raise _corrupt("the lz4 frame is cut off")
        length = _LZ4_LENGTH.unpack_from(data, position)[0] & 0x7FFFFFFF
        position += _LZ4_LENGTH.size
        if not length:
            if position + (4 if flags & _LZ4_CONTENT_CHECKSUM else 0) != len(data):
                raise _corrupt("the lz4 frame does not end where the batch ends")
            return
        position += length + (4 if flags & _LZ4_BLOCK_CHECKSUM else 0)
    raise OutputLimitError(max_bytes)


def compress(compression: int, data: bytes | memoryview, level: int | None = None) -> bytes:
    """Compress the records section of a batch.

    Args:
        compression: The codec, as in the batch attributes.
        data: The uncompressed records.
        level: As in Kafka's `compression.*.level` settings; None for the default. Snappy has no levels.

    Raises:
        ValueError: The codec is unknown.
    """
    if level == DEFAULT_LEVELS.get(compression):
        level = None
    if compression == COMPRESSION_NONE:
        return bytes(data)
    if compression == COMPRESSION_GZIP:
        return bytes(cramjam.gzip.compress(data, level=level))
    if compression == COMPRESSION_SNAPPY:
        return _compress_snappy(memoryview(data))
    if compression == COMPRESSION_LZ4:
        return bytes(lz4.frame.compress(data, level or 0, block_linked=False, store_size=False))
    if compression == COMPRESSION_ZSTD:
        return bytes(cramjam.zstd.compress(data, level=level))
    raise ValueError(f"unknown compression type {compression}")


def _compress_snappy(data: memoryview) -> bytes:
    out = bytearray(_XERIAL_MAGIC + _XERIAL_VERSIONS)
    for start in range(0, len(data), _XERIAL_BLOCK_SIZE):
        block = bytes(cramjam.snappy.compress_raw(data[start : start + _XERIAL_BLOCK_SIZE]))
        out += _XERIAL_LENGTH.pack(len(block)) + block
    return bytes(out)


def _corrupt(message: str) -> KafkaError:
    return KafkaError(ErrorCode.corrupt_message, message)
