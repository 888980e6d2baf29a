"""State transfer: for a peer that lacks changes which are no longer in the history."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from ...errors import CorruptData, CoterieError, TooLarge
from ...ports.background import Background
from ..crdt import VersionVector
from .history import Numbers
from .log import ReplicaLog
from .messenger import TIMEOUT_S, Messenger
from .roster import Replica, describe_log
from .table import Table, decode_rows, encode_rows

__all__ = ["Transfers"]

_log = logging.getLogger("coterie.replication")
_PIECE_BYTES = 256 * 1024
_MAX_CHUNK_BYTES = 1024**3
_IDLE_S = 2 * TIMEOUT_S


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """A part of a state. The first has the version vector, and the last has no data."""

    log: str
    transfer: int
    position: int
    data: bytes = b""
    ends_chunk: bool = False
    seen: Numbers = {}


@dataclass
class _Incoming:
    transfer: int
    seen: VersionVector
    expires: float
    position: int = 0
    table: Table = field(default_factory=Table)
    chunk: bytearray = field(default_factory=bytearray)


class Transfers:
    """Sends and receives states. A log takes one at a time, so a new node does not get one from each peer."""

    def __init__(
        self, messenger: Messenger, log: Callable[[str], ReplicaLog], background: Background
    ) -> None:
        self._messenger = messenger
        self._log = log
        self._background = background
        self._incoming: dict[str, _Incoming] = {}
        self._time = asyncio.get_running_loop().time
        messenger.serve("state", Piece, self._receive)

    async def send(self, log: ReplicaLog, to: Replica, transfer: int) -> bool:
        """Send a snapshot of `log`. Return False if the peer is busy with another one, or needs none."""
        table, seen = log.snapshot()
        position = 0

        async def accepted(piece: Piece) -> bool:
            return await self._messenger.ask(to, "state", piece, bool, _IDLE_S)

        if not await accepted(Piece(log.name, transfer, position, seen=seen)):
            return False
        for chunk in encode_rows(table.items()):
            for start in range(0, len(chunk), _PIECE_BYTES):
                position, end = position + 1, start + _PIECE_BYTES
                if not await accepted(
                    Piece(log.name, transfer, position, chunk[start:end], end >= len(chunk))
                ):
                    return False
        return await accepted(Piece(log.name, transfer, position + 1))

    def expire(self) -> None:
        """Discard the states whose senders have fallen silent."""
        self._incoming = {name: each for name, each in self._incoming.items() if each.expires > self._time()}

    async def _receive(self, piece: Piece) -> bool:
        log, incoming, expires = self._log(piece.log), self._incoming.get(piece.log), self._time() + _IDLE_S
        if incoming is None and piece.position == 0 and not log.seen.dominates(piece.seen):
            self._incoming[log.name] = _Incoming(piece.transfer, VersionVector(piece.seen), expires)
            return True
        if incoming is None or (piece.transfer, piece.position) != (incoming.transfer, incoming.position + 1):
            return False
        del self._incoming[log.name]  # A state with a hole would delete keys, so any error ends the transfer.
        _add(incoming, piece)
        self._incoming[log.name], incoming.position, incoming.expires = incoming, piece.position, expires
        if not piece.data:
            incoming.transfer, incoming.expires = 0, float("inf")
            joining = self._background.run(f"merging a state of {log}", lambda: self._join(log, incoming))
            await asyncio.wait([joining], timeout=1)
        return True

    async def _join(self, log: ReplicaLog, incoming: _Incoming) -> None:
        try:
            await log.join(incoming.table, incoming.seen)
            self._messenger.counters.state_joins += 1
        except CoterieError as error:  # The peer will send it again, after a pause.
            _log.warning("a state of %s was not merged: %s", log, error)
            await asyncio.sleep(_IDLE_S)
        finally:
            self._incoming.pop(log.name, None)


def _add(incoming: _Incoming, piece: Piece) -> None:
    incoming.chunk += piece.data
    if len(incoming.chunk) > _MAX_CHUNK_BYTES:
        raise TooLarge(f"a key of {describe_log(piece.log)} holds more than {_MAX_CHUNK_BYTES:,} bytes")
    if piece.ends_chunk or (incoming.chunk and not piece.data):
        for key, entries in decode_rows(bytes(incoming.chunk)):
            if not all(incoming.seen.covers(entry[1:3]) for entry in entries):
                raise CorruptData(
                    f"a state of {describe_log(piece.log)} holds an update that its version vector lacks"
                )
            incoming.table.set(key, entries)
        incoming.chunk.clear()
