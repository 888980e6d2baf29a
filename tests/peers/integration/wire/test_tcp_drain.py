"""A listener that drains finishes what it accepted, and leaves no caller in doubt about the rest."""

import asyncio
from typing import Any

import pytest
from wire_tools import Wires, call, eventually, framed, packed

from coterie._core.engines.common.calls import CallReply, CallRequest, Goodbye, Refusal
from coterie.errors import Outcome, Unavailable
from coterie.peers.tcp.messages import Ping, Pong, Reject, Welcome

pytestmark = pytest.mark.ci

ONE = b"\x01"
KEY = "a key of some length"
LARGE = packed(b"x" * 1_000_000)


async def test_a_drain_answers_accepted_calls(wires: Wires) -> None:
    await wires.listen()
    raw, channel = await wires.raw(), wires.channel()
    await raw.send(CallRequest(1, "wait", None, ONE))
    kept = asyncio.ensure_future(call(channel, "kept", "wait"))
    await eventually(lambda: wires.answers.started == 2)
    draining = asyncio.ensure_future(wires.listener.drain(20))
    assert await raw.receive() == Goodbye()
    await raw.send(CallRequest(2, "echo", None, ONE), CallRequest(3, "count", None, ONE, None, 5), Goodbye())
    assert await raw.receive() == Refusal(2, "unavailable", "the node is draining")
    assert await raw.receive() == Refusal(3, "unavailable", "the node is draining")
    late = await wires.raw()
    await late.send(CallRequest(4, "echo", None, ONE))
    assert await late.receive() == Goodbye()
    assert await late.receive() == Refusal(4, "unavailable", "the node is draining")
    await late.send(Goodbye())
    with pytest.raises(Unavailable, match="drain") as caught:
        await call(channel)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert not draining.done()
    wires.answers.release.set()
    assert await raw.receive() == CallReply(1, ONE)
    assert await kept == "kept"
    assert await draining == 0


async def test_a_reply_at_the_end_of_a_drain_is_still_sent(wires: Wires) -> None:
    """The reply is given to the socket before the connection is closed."""
    await wires.listen()
    raw = await wires.raw()
    await raw.send(CallRequest(1, "wait", None, ONE), CallRequest(2, "wait", None, LARGE))
    await eventually(lambda: wires.answers.started == 2)
    draining = asyncio.ensure_future(wires.listener.drain(20))
    assert await raw.receive() == Goodbye()
    await raw.send(Goodbye())
    wires.answers.release.set()
    assert await draining == 0
    await wires.listener.close()
    assert [m for m in await raw.rest() if isinstance(m, CallReply)] == [
        CallReply(1, ONE),
        CallReply(2, LARGE),
    ]


async def test_a_drain_waits_until_each_caller_has_acknowledged_the_goodbye(wires: Wires) -> None:
    """What was sent before the caller read the goodbye is refused, and not cut off."""
    await wires.listen()
    quick, slow = await wires.raw(), await wires.raw()
    draining = asyncio.ensure_future(wires.listener.drain(20))
    for raw in (quick, slow):
        assert await raw.receive() == Goodbye()
    await quick.send(Goodbye(), Ping())
    assert await quick.receive() == Pong()
    assert not draining.done()
    await slow.send(CallRequest(1, "echo", None, ONE), Goodbye())
    assert await draining == 0
    await wires.listener.close()
    assert await slow.rest() == [Refusal(1, "unavailable", "the node is draining")]


async def test_an_unresponsive_caller_does_not_delay_a_drain_beyond_its_timeout(wires: Wires) -> None:
    await wires.listen()
    raw = await wires.raw()
    assert await wires.listener.drain(0.05) == 0
    assert await raw.receive() == Goodbye()
    draining = asyncio.ensure_future(wires.listener.drain(20))
    raw.vanish()
    assert await draining == 0


async def test_a_drain_waits_for_handshakes_in_progress(
    wires: Wires, caplog: pytest.LogCaptureFixture
) -> None:
    """A caller may send requests behind its proof."""
    await wires.listen(cluster_key=KEY)
    raw, silent = await wires.stranger(), await wires.stranger()
    handshake = raw.handshake(KEY)
    await raw.send(handshake.hello())
    welcome = await raw.receive()
    assert isinstance(welcome, Welcome)
    draining = asyncio.ensure_future(wires.listener.drain(20))
    await eventually(lambda: wires.listener.draining)
    await raw.send(handshake.receive(welcome), CallRequest(1, "echo", None, ONE))  # type: ignore[arg-type]
    assert await raw.receive() == Goodbye()
    assert await raw.receive() == Refusal(1, "unavailable", "the node is draining")
    assert not draining.done()
    await raw.send(Goodbye())
    assert await draining == 0
    await silent.send(handshake.hello())
    assert await silent.rest() == [Reject("unavailable", "the node is draining")]
    assert not caplog.records  # It is nothing to worry about.


async def test_a_caller_rejected_by_a_drain_gets_not_applied_and_logs_nothing(
    wires: Wires, caplog: pytest.LogCaptureFixture
) -> None:
    async def drained(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(framed(Reject("unavailable", "the node is draining")))
        await reader.read()
        writer.close()

    async with await asyncio.start_server(drained, "127.0.0.1") as server:
        channel = wires.channel("{}:{}".format(*server.sockets[0].getsockname()))
        with pytest.raises(Unavailable, match="the node is draining") as caught:
            await call(channel)
        await channel.close()
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert not caplog.records


@pytest.mark.parametrize("key", ["", KEY], ids=["open", "key"])
async def test_no_call_is_left_in_doubt_by_a_drain_under_load(wires: Wires, key: str) -> None:
    """The listener is closed as soon as it is drained, while its callers call without a pause."""
    await wires.listen(cluster_key=key)
    channels = [wires.channel(cluster_key=key) for _ in range(4)]
    ends: list[Any] = []

    async def hammer(channel: Any, index: int) -> None:
        while True:
            try:
                assert await call(channel, index) == index
            except Unavailable as error:
                ends.append(error)
                return

    callers = [asyncio.ensure_future(hammer(channels[index % 4], index)) for index in range(200)]
    await eventually(lambda: wires.answers.started > 1000)
    assert await wires.listener.drain(20) == 0
    await wires.listener.close()
    await asyncio.gather(*callers)
    assert {error.outcome for error in ends} == {Outcome.NOT_APPLIED}
    assert len(ends) == len(callers)
