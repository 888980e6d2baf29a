"""Channels are closed when their address has left the cluster."""

import asyncio
from typing import Any, cast

from coterie._core.kernel.channels import Channels
from coterie._core.ports import Wire


class SlowChannel:
    """Takes a turn of the loop to close."""

    def __init__(self) -> None:
        self.pending = 0
        self.closed = 0

    async def close(self) -> None:
        await asyncio.sleep(0)
        self.closed += 1


class Channelled:
    """A wire that makes such channels."""

    def connect(self, address: str) -> Any:
        return SlowChannel()


async def test_two_changes_of_the_view_at_once_close_each_channel_once() -> None:
    channels = Channels(cast("Wire", Channelled()))
    made = [cast("SlowChannel", channels[f"host:{port}"]) for port in range(3)]
    kept = channels["host:9"]
    channels.retain(["host:9"])
    channels.retain(["host:9"])
    assert channels["host:9"] is kept
    await channels.close()
    assert [channel.closed for channel in (*made, cast("SlowChannel", kept))] == [1, 1, 1, 1]


async def test_a_channel_that_is_in_use_stays() -> None:
    channels = Channels(cast("Wire", Channelled()))
    busy = cast("SlowChannel", channels["host:1"])
    busy.pending = 1
    channels.retain([])
    assert channels["host:1"] is cast("Any", busy)
