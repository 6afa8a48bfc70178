"""Both forms of the entry framer write what the format's own structs describe."""

from __future__ import annotations

import random
import struct

import pytest

from storage.segment import entry_framing
from storage.segment.format import ENTRY, ENTRY_HEADER_BYTES, ENTRY_MAGIC, GUARDED_BYTES, entry_is_valid
from tests.support.compiled import interpreted

FORMS = {"as imported": entry_framing, "interpreted": interpreted(entry_framing.__name__)}


@pytest.mark.parametrize("form", FORMS)
def test_an_entry_is_valid_and_has_its_fields_over_their_whole_range(form: str) -> None:
    framer, chance = FORMS[form].EntryFramer(), random.Random(1)
    for _ in range(200):
        salt, position, claim, term, partition, txn_seq = (
            chance.choice([0, (1 << bits) - 1, chance.getrandbits(bits)]) for bits in (32, 32, 32, 32, 32, 64)
        )
        offset = chance.choice([0, (1 << 63) - 1, chance.getrandbits(63)])
        batch = chance.randbytes(chance.choice([61, chance.randrange(62, 400), 5000]))
        given = chance.choice([bytes, bytearray, memoryview])(batch)
        entry = b"".join(framer.frame(salt, position, claim, term, partition, txn_seq, offset, given))
        assert entry[ENTRY_HEADER_BYTES:] == struct.pack(">qiI", offset, len(batch) - 12, term) + batch[16:]
        assert ENTRY.unpack_from(entry)[1:] == (ENTRY_MAGIC, 0, len(batch), partition, term, txn_seq, claim)
        assert entry_is_valid(memoryview(entry)[:GUARDED_BYTES], salt, position)
