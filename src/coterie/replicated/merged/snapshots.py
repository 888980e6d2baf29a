"""`Snapshots`: the state of a log in the Store, so that the Log can be trimmed.

A snapshot is a stream of bytes, cut into pieces. Its manifest is written last, and names its last record.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress

import msgspec

from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.codec.values import ENCODER
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.store import Check, Commit, Put, Store, version_of
from coterie._core.storage.commits import piece_bytes
from coterie.errors import Conflict, CorruptData

from .logged import Logged, LogPosition
from .table import load_rows

__all__ = ["Manifest", "Snapshots"]

_AT_ONCE = 8
_LENGTH = struct.Struct("<I")


class Manifest(msgspec.Struct, frozen=True):
    """Describes a snapshot. The default is that of an empty Log."""

    number: int = 0
    name: str = ""
    """The prefix of its pieces. It begins with `number`, and rivals for that number differ in the rest."""
    pieces: int = 0
    size: int = 0
    position: LogPosition = LogPosition()
    logged_size: int = 0
    """`Head.size` of its state."""


_read_manifest = record_decoder(Manifest, "the manifest of a snapshot")


class Snapshots:
    """The snapshots of the log under `prefix`."""

    def __init__(self, store: Store, prefix: str, payload_hook: PayloadHook, entropy: Entropy) -> None:
        self._store, self._payload_hook, self._entropy = store, payload_hook, entropy
        self._key, self._pieces = f"{prefix}snapshot", f"{prefix}piece/"

    async def manifest(self) -> tuple[Manifest, int]:
        """Return the manifest of the current snapshot, and its version."""
        entry = await self._store.get(self._key)
        return Manifest() if entry is None else _read_manifest(entry.value), version_of(entry)

    async def load(self, manifest: Manifest) -> Logged:
        """Return the state of a snapshot. Raises `CorruptData`, also if a newer one has replaced it."""
        logged, stream, is_first = Logged(), bytearray(), True
        for start in range(0, manifest.pieces, _AT_ONCE):
            names = [f"{manifest.name}/{n:08}" for n in range(start, min(start + _AT_ONCE, manifest.pieces))]
            found = await asyncio.gather(*(self._store.get(self._pieces + name) for name in names))
            for name, entry in zip(names, found, strict=True):
                if entry is None:
                    raise CorruptData(f"the Store lacks {self._pieces}{name}", hint="restore the engine")
                stream += entry.value
                for part in map(self._payload_hook.decode, _whole_parts(stream)):
                    if is_first:
                        logged.begin_with(part)
                    else:
                        load_rows(logged.table, part)
                    is_first = False
                    await asyncio.sleep(0)
        return logged

    async def save(self, logged: Logged, last: Manifest, version: int) -> None:
        """Save a state, unless the manifest `last` has been replaced meanwhile."""
        head, parts = msgspec.structs.replace(logged.head), map(self._payload_hook.encode, logged.parts())
        name, pieces, size = f"{last.number + 1:012}.{self._entropy.identifier()}", 0, 0
        for piece in _cut(parts, piece_bytes(self._store)):
            await self._store.commit(Commit((Put(f"{self._pieces}{name}/{pieces:08}", piece),)))
            pieces, size = pieces + 1, size + len(piece)
        manifest = Manifest(last.number + 1, name, pieces, size, head.position, head.size)
        with suppress(Conflict):
            put = Put(self._key, ENCODER.encode(manifest))
            await self._store.commit(Commit((put,), (), (Check(self._key, version),)))

    async def delete_older(self, manifest: Manifest) -> None:
        """Delete the pieces of earlier snapshots, and of rivals that have lost or died."""
        own, later, after = f"{self._pieces}{manifest.name}/", f"{self._pieces}{manifest.number + 1:012}", ""
        while entries := (await self._store.scan(self._pieces, after=after, limit=_AT_ONCE)).entries:
            if keys := tuple(
                each.key for each in entries if each.key < later and not each.key.startswith(own)
            ):
                await self._store.commit(Commit((), keys))
            if (after := entries[-1].key) >= later:
                return
            after = f"{own}~" if after.startswith(own) else after


def _cut(parts: Iterable[bytes], size: int) -> Iterator[bytes]:
    stream = bytearray()
    for part in parts:
        stream += _LENGTH.pack(len(part)) + part
        while len(stream) > size:
            yield bytes(stream[:size])
            del stream[:size]
    yield bytes(stream)


def _whole_parts(stream: bytearray) -> Iterator[bytes]:
    """Take from the beginning of `stream` the parts that are complete."""
    while len(stream) >= _LENGTH.size and len(stream) >= (
        end := _LENGTH.size + _LENGTH.unpack_from(stream)[0]
    ):
        yield bytes(stream[_LENGTH.size : end])
        del stream[:end]
