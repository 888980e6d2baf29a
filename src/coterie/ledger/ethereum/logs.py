"""Publishes a contract's events from finalized blocks to a topic.

Events and the cursor are written in one transaction, so each event is published exactly once.
"""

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

_log = logging.getLogger("coterie.ethereum")

_CURSOR = "cursor"
_SAVE_BLOCKS = 100


class ChainLog(msgspec.Struct, frozen=True):
    """A raw event of a contract. Decode `topics` and `data` with the contract's ABI."""

    address: str
    topics: tuple[str, ...]
    data: bytes
    block: int
    position: int
    """The event's index among all events of its block (`logIndex`)."""
    transaction: str


class _Log(msgspec.Struct, frozen=True, rename="camel"):
    address: str
    topics: tuple[str, ...]
    data: str
    log_index: Quantity
    transaction_hash: str


class _Cursor(msgspec.Struct, frozen=True):
    """The block number and log index at which publishing continues.

    `parent` is the expected hash of the previous block, which reveals a reorganisation of the chain.
    """

    block: int
    position: int = 0
    parent: str = ""
    hash: str = ""
    """The hash of the cursor's block if some of its events are already published, and otherwise empty."""


class ContractFollower:
    """Publishes the events of the contract at `address` from the block `start` on. Runs on one leader."""

    def __init__(
        self, app: App, rpc: EthereumRpc, topic: Topic[ChainLog], *, address: str, start: int, poll_s: float
    ) -> None:
        self._rpc = rpc
        self._address = address
        self._start = start
        self._poll_s = poll_s
        cursors = declare_map(app, StrongMap(f"{topic.name}.cursor", _Cursor))
        self._cursors = cursors

        @app.transactional
        async def publish(
            txn: Transaction, before: _Cursor | None, after: _Cursor, logs: Sequence[ChainLog]
        ) -> None:
            if await txn.get(cursors, _CURSOR) != before:
                raise Unavailable("another node advanced the chain's cursor first")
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
                _log.warning("the events of %s are delayed: %s", self._address, error)
            except (CorruptData, InvalidArgument, TooLarge) as error:  # The last two: an event is too large.
                _log.error("stopped following the events of %s: %s", self._address, error)
            await asyncio.sleep(self._poll_s)

    async def _catch_up(self) -> None:
        saved = await self._cursors.get(_CURSOR)
        final = await self._rpc.final_height()
        cursor = saved or _Cursor(self._start)
        while cursor.block <= final:
            block = await self._rpc.block(cursor.block)
            if cursor.parent not in {"", block.parent_hash} or cursor.hash not in {"", block.hash}:
                raise CorruptData(
                    f"{self._rpc.name} replaced a block that was considered final, "
                    f"at or before block {cursor.block}",
                    hint="some published events are no longer on the chain. Follow it again under a new "
                    "name, with more confirmations",
                )
            logs = [each for each in await self._logs(block) if each.position >= cursor.position]
            while len(logs) > (count := self._batch_size(logs)):
                after = _Cursor(cursor.block, logs[count].position, block.parent_hash, block.hash)
                await self._publish(saved, after, logs[:count])
                saved = after
                logs = logs[count:]
            cursor = _Cursor(cursor.block + 1, 0, block.hash)
            if logs or cursor.block > final or cursor.block % _SAVE_BLOCKS == 0:
                await self._publish(saved, cursor, logs)
                saved = cursor

    def _batch_size(self, logs: Sequence[ChainLog]) -> int:
        """Return how many events from the start of `logs` fit in one commit, but at least one."""
        store = binding_of(self._cursors).store
        max_events = items_per_commit(store, reserve=EXECUTION_KEYS + 2)
        totals = accumulate(len(each.data) for each in logs[:max_events])
        fitting = [total for total in totals if total <= piece_bytes(store)]
        return max(1, len(fitting))

    async def _logs(self, block: ChainBlock) -> list[ChainLog]:
        """Fetch the contract's events in `block`, in order.

        The request names the block's hash. Given a height, a server that lags would return no events.
        """
        found = await self._rpc.request(
            list[_Log], "eth_getLogs", {"blockHash": block.hash, "address": self._address}
        )
        logs = [
            ChainLog(
                each.address,
                each.topics,
                bytes.fromhex(each.data[2:]),
                block.height,
                int(each.log_index, 16),
                each.transaction_hash,
            )
            for each in found
        ]
        return sorted(logs, key=lambda each: each.position)
