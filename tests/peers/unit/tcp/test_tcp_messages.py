"""Numbers and texts of a peer."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.engines.common.calls import Cancel, printable
from coterie.peers.tcp.messages import decode

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("id_", [-1, -(2**63)])
def test_no_message_has_a_negative_id(id_: int) -> None:
    with pytest.raises(msgspec.ValidationError):
        decode(msgspec.msgpack.encode([[8, id_]]))
    assert decode(msgspec.msgpack.encode([[8, 2**64 - 1]])) == [Cancel(2**64 - 1)]


@given(st.text())
def test_strings_from_a_peer_are_shown_without_control_characters(text: str) -> None:
    shown = printable(text)
    assert shown.isprintable()
    assert shown == text or not text.isprintable() or len(text) > 500


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain, naïve 漢字", "plain, naïve 漢字"),
        ("a\nWARNING b\r\t\x00", r"a\nWARNING b\r\t\x00"),
        ("\x1b[2J\x9b0m", r"\x1b[2J\x9b0m"),
        ("\u202egnp.exe\u2028", r"\u202egnp.exe\u2028"),
        ("x" * 501, "x" * 500 + "..."),
    ],
)
def test_strings_from_a_peer_are_escaped_as_expected(text: str, shown: str) -> None:
    assert printable(text) == shown
