"""The fuzz targets. Each has initial inputs and a check that raises on a failure.

A target either mutates the bytes of its corpus or generates inputs from a seed. A check tolerates only the errors
that the code under test documents.
"""

from __future__ import annotations

import random
import struct
from functools import cache

from storage.recovery.check import check_directory
from storage.segment.cache import SegmentCache
from storage.segment.format import CorruptLog
from storage.segment.segment_file import Segment
from tests.simulation.fuzz import cluster_targets, data_folder, random_requests, sessions
from tests.simulation.fuzz.target import Seeded, Target
from tests.support.produce_checks import check_produce_decoder
from tests.support.record_checks import check_validation, check_walkers_agree
from tests.support.sim.disk import SimDisk
from wire import codec
from wire.admin import private_api
from wire.apis import APIS, ApiKey
from wire.codec.header import parse_request_header
from wire.connection import Connection, ProtocolError
from wire.errors import KafkaError, MalformedRequest
from wire.framing import FrameError
from wire.records.batch import check_crc, parse_header, validate_produced
from wire.records.encoding import Record, build_batch, iterate_records

LARGEST_RECORDS = 1 << 20


# -- the wire


@cache
def _frames() -> list[bytes]:
    """One request of every version, with its length."""
    chance = random.Random(1)
    found: dict[tuple[int, int], bytes] = {}
    for number in range(6000):
        key, version, frame = random_requests.request(chance, number)
        found.setdefault((key, version), frame)
    return list(found.values())


def _check_frames(data: bytes) -> None:
    """Check that parsing does not depend on chunk boundaries, and that memory is bounded by the bytes received."""
    whole = _received(data, len(data) or 1)
    for size in (1, 7):
        assert _received(data, size) == whole, f"in pieces of {size} bytes"


def _received(data: bytes, size: int) -> list[tuple[int, int, int, bytes]]:
    connection = Connection(max_frame_bytes=1 << 16)
    found = []
    try:
        for at in range(0, len(data), size):
            found += [
                (one.api_key, one.api_version, one.correlation_id, bytes(one.body))
                for one in connection.receive(data[at : at + size])
            ]
            assert connection.buffered_bytes <= len(data)
    except (FrameError, ProtocolError):
        # A bad request closes the connection, which drops the earlier requests of the same chunk.
        return []
    return found


def _check_request(data: bytes) -> None:
    """Check that a request is rejected, or decodes completely and round-trips."""
    frame = memoryview(data)[4:]
    try:
        header = parse_request_header(frame)
        body = frame[header.size_bytes :]
        if not APIS[header.api_key].serves(header.api_version):
            return  # a future version of ApiVersions, whose body is not read
        message = codec.decode_request(header.api_key, header.api_version, body)
    except (ProtocolError, MalformedRequest) as error:
        if "bytes read of" in str(error):
            raise AssertionError("guard and decoder disagree") from error
        return
    if APIS[header.api_key].is_private:
        again = private_api.encode_request(header.api_key, 0, "", message)
    else:
        again = codec.encode_request(header.api_key, header.api_version, 0, None, message)
    second = memoryview(again)[4:]
    body = second[parse_request_header(second).size_bytes :]
    decoded = codec.decode_request(header.api_key, header.api_version, body)
    # A quota value may be NaN, which is not equal to itself.
    assert decoded == message or repr(decoded) == repr(message)


def _produce_bodies() -> list[bytes]:
    """The version in one byte, then the body of a Produce request."""
    frames = [memoryview(frame)[4:] for frame in _frames()]
    return [
        bytes([header.api_version]) + frame[header.size_bytes :]
        for frame in frames
        if frame[:2] == b"\0\0" and (header := parse_request_header(frame))
    ]


def _check_produce(data: bytes) -> None:
    if data and APIS[ApiKey.PRODUCE].serves(data[0]):
        check_produce_decoder(data[0], data[1:])


# -- batches


def _batches() -> list[bytes]:
    records = [
        Record(b"key", b"value" * 20, (("header", b"x"), ("", None)), timestamp=1000 + number)
        for number in range(5)
    ]
    made = [build_batch(records, compression=number) for number in range(5)]
    made.append(build_batch(records[:1], producer_id=7, producer_epoch=1, base_sequence=3, attributes=0x10))
    made.append(build_batch([Record(None, None)]))
    return made


def _record_sections() -> list[bytes]:
    """The record count in one byte, then uncompressed records."""
    batches = [(parse_header(batch), batch) for batch in _batches()]
    return [bytes([header.record_count]) + batch[61:] for header, batch in batches if not header.compression]


def _check_batch(data: bytes) -> None:
    """Check that an accepted batch is exactly one batch with consistent counts and checksum."""
    try:
        header = validate_produced(data)
    except KafkaError:
        return
    assert header.size_bytes == len(data)
    assert header.record_count == header.last_offset_delta + 1
    check_crc(data, header)


def _with_right_checksum(data: bytes) -> bytes:
    """Recompute the checksum, so that a mutated header reaches the later checks."""
    from crc32c import crc32c

    if len(data) < 61:
        return data
    data = data[:8] + struct.pack(">i", len(data) - 12) + data[12:]
    return data[:17] + struct.pack(">I", crc32c(memoryview(data)[21:])) + data[21:]


def _check_sealed_batch(data: bytes) -> None:
    _check_batch(_with_right_checksum(data))


def _check_records(data: bytes) -> None:
    """Check that records decode within the batch's count and size limits, or fail with CORRUPT_MESSAGE."""
    data = _with_right_checksum(data)
    try:
        header = parse_header(data)
        size = count = 0
        for record in iterate_records(data, max_bytes=LARGEST_RECORDS):
            count += 1
            size += len(record.key or b"") + len(record.value or b"")
            assert header.base_offset <= record.offset <= header.last_offset
    except KafkaError:
        return
    assert count == header.record_count
    assert size <= LARGEST_RECORDS + len(data)


def _check_validated_batch(data: bytes) -> None:
    check_validation(_with_right_checksum(data))


# -- files


@cache
def _image() -> data_folder.Image:
    return data_folder.build_images()[0]


def _files(folder: str, ending: str = "") -> list[bytes]:
    return [
        data for path, data in _image().files.items() if path.startswith(folder) and path.endswith(ending)
    ]


def _check_segment(data: bytes) -> None:
    """Check that a segment file can be opened and inspected, or raises CorruptLog."""
    name = f"{7:020d}.seg"
    disk = SimDisk()
    disk.make_dir("d")
    disk.replace(f"d/{name}", data)
    check_directory(disk)
    if len(data) >= 32:
        # Use the segment id from the header, so that the check gets past the header.
        number = int.from_bytes(data[28:36], "big") % 10**19
        disk = SimDisk()
        disk.make_dir("d")
        disk.replace(f"d/{number:020d}.seg", data)
        for finding in check_directory(disk):
            assert finding.status == "ok" or finding.detail
        try:
            segment = Segment.open(disk, "d", number, SegmentCache(), readonly=True)
            for index in segment.indexes.values():
                segment.load(index)
            if segment.state == "SEALED":
                segment.load_producers()
        except CorruptLog:
            pass


# -- the whole broker


@cache
def _images() -> list[data_folder.Image]:
    return data_folder.build_images()


def _damage_folder(chance: random.Random) -> None:
    image = chance.choice(_images())
    files, what = data_folder.damaged(image, chance)
    try:
        data_folder.outcome(image, files)
    except Exception as error:
        raise AssertionError(f"the {image.name} folder, {what}") from error


TARGETS: dict[str, Target] = {
    target.name: target
    for target in (
        Target("frames", _frames, _check_frames),
        Target("requests", _frames, _check_request),
        Target("produce", _produce_bodies, _check_produce),
        Target("batch", _batches, _check_batch),
        Target("sealed-batch", _batches, _check_sealed_batch),
        Target("records", _batches, _check_records),
        Target("validation", _batches, _check_validated_batch),
        Target("walker", _record_sections, check_walkers_agree),
        Target("segment", lambda: _files("ranges/", ".seg"), _check_segment),
        Seeded("sessions", sessions.run),
        Seeded("folder", _damage_folder),
        *cluster_targets.TARGETS,
    )
}
