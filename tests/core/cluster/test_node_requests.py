"""What nodes ask each other on their own behalf."""

import asyncio
from typing import Any

import msgspec
import pytest
from virtual import virtual

from coterie import App
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.ports.wire import Failure
from coterie.errors import Unavailable
from coterie.testing import Cluster


class Answering:
    """A channel to a node that gives one answer."""

    address = "elsewhere:1"

    def __init__(self, answer: bytes | Exception) -> None:
        self.answer = answer

    async def request(self, target: str, _body: bytes, **_: Any) -> bytes:
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


@virtual
async def test_typed_responses_come_from_the_nodes_that_handle_the_request() -> None:
    twice = NodeRequest[tuple[int, str], set[str]]("twice")
    async with Cluster(App("asking")) as cluster:
        first, second, third = (node.runtime for node in cluster.nodes)
        twice.answer(first, lambda body: {body[0] * body[1]})
        twice.answer(second, lambda body: asyncio.sleep(1, {body[1]}))
        NodeRequest[None, set[str]]("other").answer(third, lambda _: set())
        await asyncio.sleep(1)
        answers = await twice.ask_all(third, (2, "x"))
        assert (list(answers.answered.values()), answers.silent) == ([{"xx"}, {"x"}], [third.name])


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
async def test_an_unreadable_response_counts_as_no_response(answer: bytes | Exception) -> None:
    with pytest.raises(Unavailable, match=r"elsewhere:1 did not respond to 'suspects'"):
        await NodeRequest[None, list[str]]("suspects").ask(Answering(answer), None, timeout_s=1)  # type: ignore[arg-type]
