"""Records of Coterie's own that were written by somebody else are named, and no riddle."""

import pytest

from coterie._core.codec import record_decoder
from coterie.errors import CorruptData


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\xa1a", b"\xa1\xff", b"\x01\x01"])
def test_an_unreadable_record_raises_corrupt_data(data: bytes) -> None:
    with pytest.raises(CorruptData, match="the record of a sequence cannot be decoded"):
        record_decoder(int, "a sequence")(data)


def test_a_valid_record_is_decoded() -> None:
    assert record_decoder(int, "a sequence")(b"\x07") == 7
