"""Sequences: unique numbers, from a counter in the Store that only rises."""

from __future__ import annotations

import asyncio
from functools import partial

import msgspec

from ...errors import Conflict, InvalidArgument, Outcome, Unavailable
from ...kernel import Attempts
from ...kernel.executions import recorded
from ...kernel.names import quoted
from ...kernel.synchronous import Synchronous
from ...ports.codec import record_decoder
from ...ports.store import Check, Commit, Put, version_of
from .coordination import Coordination, bound
from .names import checked_name

__all__ = ["Sequence"]

_MAX_NUMBERS = 1_000_000
_MAX_BLOCKS = 10_000
_encode = msgspec.msgpack.Encoder().encode
_decode = record_decoder(int, "a sequence")


class _Block:
    """The numbers that a node has taken and not yet handed out: from `next` to below `end`."""

    __slots__ = ("end", "lock", "next", "version")

    def __init__(self) -> None:
        self.next: int = 1
        self.end: int = 1
        self.version: int | None = None
        """The version of the counter, if this node was the last to change it as far as it knows."""
        self.lock: asyncio.Lock = asyncio.Lock()


class Sequence(Synchronous):
    """Unique numbers, from 1 on. Declared with `app.sequence(name)`.

    A node takes `block` numbers with one commit, and hands them out without asking again. So the numbers of
    one node rise, and those of several nodes rise together only roughly. With `block=1` each number is
    greater than all that were handed out before it was asked for. There are gaps: numbers that a node had
    left when it stopped, and those of a commit without an answer, are never used. Nor is the rest of the
    least recently used block, once a node holds 10,000 blocks for its sequences.
    """

    def __init__(self, name: str, *, block: int = 100) -> None:
        if type(block) is not int or not 1 <= block <= _MAX_NUMBERS:
            raise InvalidArgument(f"a sequence is taken in blocks of 1 to {_MAX_NUMBERS}, not {block!r}")
        self.name: str = checked_name("a sequence", name)
        self.block: int = block

    def __repr__(self) -> str:
        return f"Sequence({self.name!r}, block={self.block})"

    async def next(self) -> int:
        """Return a number that nobody else gets.

        Raises `Unavailable` (not applied: at worst there is a gap), or `Conflict` when other nodes were
        faster each time.
        """
        return (await self.reserve(1)).start

    async def reserve(self, count: int) -> range:
        """Return `count` numbers in a row. Raises as `next` does."""
        if not 1 <= count <= _MAX_NUMBERS:
            raise InvalidArgument(f"a sequence reserves 1 to {_MAX_NUMBERS} numbers at once, not {count}")
        kind, name = "sequence", self.name
        first = await recorded(f"reserve {name}", partial(self._reserve, kind, name, count), int, count)
        return range(first, first + count)

    async def _reserve(self, kind: str, name: str, count: int) -> int:
        here = bound()
        key = f"{here.app}/{kind}/{quoted(name)}"
        with here.operations.begin("reserve", name, (self, count)) as operation:
            block: _Block = here.numbers.setdefault((key, self.block), _Block())
            here.numbers.move_to_end((key, self.block))
            if len(here.numbers) > _MAX_BLOCKS:
                here.numbers.popitem(last=False)
            if block.end - block.next < count:
                async with block.lock:
                    if block.end - block.next < count:
                        await self._take(here, key, block, max(count, self.block))
            first = block.next
            block.next += count
            operation.result = range(first, first + count)
        return first

    async def _take(self, here: Coordination, key: str, block: _Block, size: int) -> None:
        """Take `size` numbers from the counter."""
        # A node that was the last one need not read the counter. If it is wrong, the check fails.
        start, version, block.version = block.end, block.version, None
        async for _ in Attempts(here.entropy):
            if version is None:
                entry = await here.store.get(key)
                start, version = 1 if entry is None else _decode(entry.value), version_of(entry)
            try:
                commit = Commit((Put(key, _encode(start + size)),), (), (Check(key, version),))
                version = await here.store.commit(commit)
            except Conflict:
                version = None
                continue
            except Unavailable as error:
                error.outcome = Outcome.NOT_APPLIED  # Nobody was given a number.
                raise
            if start != block.end:
                block.next = start  # The numbers that were left are not in a row with these: a gap.
            block.end, block.version = start + size, version
            return
        raise Conflict(
            f"the sequence {self.name!r} lost each of {Attempts.MAX} races",
            hint="take larger blocks at a time",
        )
