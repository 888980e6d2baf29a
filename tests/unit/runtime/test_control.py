"""What nodes ask each other on their own behalf."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from coterie.errors import Unavailable
from coterie.kernel import Control, ask
from coterie.ports.wire import Failure


class Answering:
    """A channel to a node that gives one answer."""

    address = "elsewhere:1"

    def __init__(self, answer: bytes | Exception) -> None:
        self.answer = answer

    async def request(self, target: str, _body: bytes, **_: Any) -> bytes:
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


async def test_an_answer_comes_back_with_its_type() -> None:
    control = Control()
    control.answer("suspects", lambda: ["a", "b"])
    answer = await control.reply("_node.suspects", b"")
    assert answer is not None
    assert await ask(Answering(answer), "suspects", list[str], timeout_s=1) == ["a", "b"]  # type: ignore[arg-type]
    assert await control.reply("_node.other", b"") is None


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"\xc1",
        b"\x91\xa1\xff",
        msgspec.msgpack.encode({"not": "a list"}),
        Failure("not_found", "no such question"),
    ],
)
async def test_what_cannot_be_read_counts_as_no_answer(answer: bytes | Exception) -> None:
    with pytest.raises(Unavailable, match=r"elsewhere:1 gave no answer to 'suspects'"):
        await ask(Answering(answer), "suspects", list[str], timeout_s=1)  # type: ignore[arg-type]
