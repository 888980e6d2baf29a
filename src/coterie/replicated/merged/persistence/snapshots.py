"""`Snapshots`: the state of a log in the Store, so that the Log can be trimmed.

A snapshot is a stream of bytes, split into *pieces* that each fit into a Store value. Its manifest is written
last, and names the last Log record that the snapshot includes.
"""

import asyncio
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress

import msgspec

from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.store import Check, Commit, Put, Store, version_of
from coterie._core.storage.commits import piece_bytes
from coterie.errors import Conflict, CorruptData

from ..state.log_state import LogPosition, LogState
from ..state.table import load_rows

_PIECES_PER_READ = 8
_LENGTH = struct.Struct("<I")


class Manifest(msgspec.Struct, frozen=True):
    """The location, size and Log position of a snapshot. The default stands for an empty Log."""

    number: int = 0
    name: str = ""
    """The key prefix of the snapshot's data: `number`, plus a random suffix against concurrent savers."""
    pieces: int = 0
    size: int = 0
    position: LogPosition = LogPosition()
    logged_size: int = 0
    """The total size of the Log records that the snapshot covers, in bytes."""


_read_manifest = record_decoder(Manifest, "the manifest of a snapshot")


class Snapshots:
    """Saves, loads and deletes the snapshots of one log, under `prefix` in the Store."""

    def __init__(self, store: Store, prefix: str, payload_hook: PayloadHook, entropy: Entropy) -> None:
        self._store = store
        self._payload_hook = payload_hook
        self._entropy = entropy
        self._key = f"{prefix}snapshot"
        self._pieces = f"{prefix}piece/"

    async def manifest(self) -> tuple[Manifest, int]:
        """Return the manifest of the current snapshot, and its version."""
        entry = await self._store.get(self._key)
        manifest = Manifest() if entry is None else _read_manifest(entry.value)
        return manifest, version_of(entry)

    async def load(self, manifest: Manifest) -> LogState:
        """Return the state of a snapshot. Raises `CorruptData`, also if a newer one has replaced it."""
        logged = LogState()
        stream = bytearray()
        is_first = True
        for start in range(0, manifest.pieces, _PIECES_PER_READ):
            names = [
                f"{manifest.name}/{n:08}"
                for n in range(start, min(start + _PIECES_PER_READ, manifest.pieces))
            ]
            found = await asyncio.gather(*(self._store.get(self._pieces + name) for name in names))
            for name, entry in zip(names, found, strict=True):
                if entry is None:
                    raise CorruptData(f"the Store is missing {self._pieces}{name}", hint="restore the engine")
                stream += entry.value
                for part in map(self._payload_hook.decode, _whole_parts(stream)):
                    if is_first:
                        logged.load_head(part)
                    else:
                        load_rows(logged.table, part)
                    is_first = False
                    await asyncio.sleep(0)
        return logged

    async def save(self, logged: LogState, last: Manifest, version: int) -> None:
        """Save `logged` as the current snapshot, unless another node has replaced the manifest `last`."""
        head = msgspec.structs.replace(logged.head)
        parts = map(self._payload_hook.encode, logged.parts())
        name = f"{last.number + 1:012}.{self._entropy.identifier()}"
        pieces = 0
        size = 0
        for piece in _cut(parts, piece_bytes(self._store)):
            await self._store.commit(Commit((Put(f"{self._pieces}{name}/{pieces:08}", piece),)))
            pieces += 1
            size += len(piece)
        manifest = Manifest(last.number + 1, name, pieces, size, head.position, head.size)
        with suppress(Conflict):
            put = Put(self._key, ENCODER.encode(manifest))
            await self._store.commit(Commit((put,), (), (Check(self._key, version),)))

    async def delete_older(self, manifest: Manifest) -> None:
        """Delete the data of snapshots older than `manifest`, and of failed attempts to save one."""
        own = f"{self._pieces}{manifest.name}/"
        later = f"{self._pieces}{manifest.number + 1:012}"
        after = ""
        while entries := (await self._store.scan(self._pieces, after=after, limit=_PIECES_PER_READ)).entries:
            keys = tuple(each.key for each in entries if each.key < later and not each.key.startswith(own))
            if keys:
                await self._store.commit(Commit((), keys))
            after = entries[-1].key
            if after >= later:
                return
            if after.startswith(own):
                after = f"{own}~"  # Skip the rest of the current snapshot.


def _cut(parts: Iterable[bytes], size: int) -> Iterator[bytes]:
    stream = bytearray()
    for part in parts:
        stream += _LENGTH.pack(len(part)) + part
        while len(stream) > size:
            yield bytes(stream[:size])
            del stream[:size]
    yield bytes(stream)


def _whole_parts(stream: bytearray) -> Iterator[bytes]:
    """Remove the complete length-prefixed chunks from the start of `stream`, and yield them."""
    while len(stream) >= _LENGTH.size:
        end = _LENGTH.size + _LENGTH.unpack_from(stream)[0]
        if len(stream) < end:
            return
        yield bytes(stream[_LENGTH.size : end])
        del stream[:end]
