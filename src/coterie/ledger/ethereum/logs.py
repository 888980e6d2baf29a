"""Publishes the events of final blocks, in the commit that moves a cursor."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from itertools import accumulate
from typing import NoReturn

import msgspec

from coterie import App, Lease, StrongMap, Transaction
from coterie._core.maps.binding import binding_of
from coterie._core.maps.kinds import declare_map
from coterie._core.storage.commits import EXECUTION_KEYS, items_per_commit, piece_bytes
from coterie.errors import CorruptData, InvalidArgument, Overloaded, TooLarge, Unavailable
from coterie.events import Topic

from .rpc import ChainBlock, EthereumRpc, Quantity

__all__ = ["ChainLog", "ContractFollower"]

_log = logging.getLogger("coterie.ethereum")

_CURSOR = "cursor"
_SAVE_BLOCKS = 100


class ChainLog(msgspec.Struct, frozen=True):
    """An event of a contract, as the chain has it. Decode `topics` and `data` with its ABI."""

    address: str
    topics: tuple[str, ...]
    data: bytes
    block: int
    position: int
    """Among all events of its block."""
    transaction: str


class _Log(msgspec.Struct, frozen=True, rename="camel"):
    address: str
    topics: tuple[str, ...]
    data: str
    log_index: Quantity
    transaction_hash: str


class _Cursor(msgspec.Struct, frozen=True):
    """The next event is that at `position` or later, in the block whose parent has the hash `parent`."""

    block: int
    position: int = 0
    parent: str = ""
    hash: str = ""
    """That of the block itself, once some of its events are published."""


class ContractFollower:
    """Follows the contract at `address` from the block `start` on, on one node at a time."""

    def __init__(
        self, app: App, rpc: EthereumRpc, topic: Topic[ChainLog], *, address: str, start: int, poll_s: float
    ) -> None:
        self._rpc = rpc
        self._address = address
        self._start = start
        self._poll_s = poll_s
        self._cursors = cursors = declare_map(app, StrongMap(f"{topic.name}.cursor", _Cursor))

        @app.transactional
        async def publish(
            txn: Transaction, before: _Cursor | None, after: _Cursor, logs: Sequence[ChainLog]
        ) -> None:
            if await txn.get(cursors, _CURSOR) != before:
                raise Unavailable("another node has moved the cursor")
            txn.put(cursors, _CURSOR, after)
            for each in logs:
                txn.add(topic.event(each))

        self._publish = publish
        app.leader(f"follow-{topic.name}")(self._follow)

    async def _follow(self, _lease: Lease) -> NoReturn:
        while True:
            try:
                await self._catch_up()
            except (Unavailable, Overloaded) as error:
                _log.warning("the events of %s wait: %s", self._address, error)
            except (CorruptData, InvalidArgument, TooLarge) as error:  # The last two: an event is too large.
                _log.error("the events of %s have stopped: %s", self._address, error)
            await asyncio.sleep(self._poll_s)

    async def _catch_up(self) -> None:
        saved, final = await self._cursors.get(_CURSOR), await self._rpc.final_height()
        cursor = saved or _Cursor(self._start)
        while cursor.block <= final:
            block = await self._rpc.block(cursor.block)
            if cursor.parent not in {"", block.parent_hash} or cursor.hash not in {"", block.hash}:
                raise CorruptData(
                    f"{self._rpc.name} has replaced a block that was taken for final, up to {cursor.block}",
                    hint="events were published that it no longer has. Follow it anew, under another name "
                    "and with more confirmations",
                )
            logs = [each for each in await self._logs(block) if each.position >= cursor.position]
            while len(logs) > (most := self._fitting(logs)):
                after = _Cursor(cursor.block, logs[most].position, block.parent_hash, block.hash)
                await self._publish(saved, after, logs[:most])
                saved, logs = after, logs[most:]
            cursor = _Cursor(cursor.block + 1, 0, block.hash)
            if logs or cursor.block > final or cursor.block % _SAVE_BLOCKS == 0:
                await self._publish(saved, cursor, logs)
                saved = cursor

    def _fitting(self, logs: Sequence[ChainLog]) -> int:
        """Return how many of the first events one commit takes; at least one."""
        store = binding_of(self._cursors).store
        sizes = accumulate(
            len(each.data) for each in logs[: items_per_commit(store, reserve=EXECUTION_KEYS + 2)]
        )
        return max(1, sum(size <= piece_bytes(store) for size in sizes))

    async def _logs(self, block: ChainBlock) -> list[ChainLog]:
        """Ask by hash. For a height, a server that lags would answer that there are none."""
        found = await self._rpc.ask(
            list[_Log], "eth_getLogs", {"blockHash": block.hash, "address": self._address}
        )
        logs = [
            ChainLog(
                e.address,
                e.topics,
                bytes.fromhex(e.data[2:]),
                block.height,
                int(e.log_index, 16),
                e.transaction_hash,
            )
            for e in found
        ]
        return sorted(logs, key=lambda each: each.position)
