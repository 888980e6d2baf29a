"""How the values of a run are kept: encoded by the payload codec, and large ones in pieces of their own.

Then a large value does not travel with each write of the record or the head that it belongs to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import msgspec

from ...errors import CorruptData, TooLarge
from ...kernel import Journal, StepRecord, read_record
from ...kernel.executions import Owner
from ...ports import Store
from ...ports.codec import PLAIN_PAYLOADS, PayloadHook, record_decoder
from ...ports.store import Commit, Put
from .keys import RunKeys

__all__ = ["INLINE_BYTES", "MAX_BYTES", "Payloads", "RunJournal", "check_size", "is_verbatim", "pieces_of"]

MAX_BYTES = 64 * 1024 * 1024
"""How large an argument or a result may be."""
INLINE_BYTES = 32 * 1024
"""Larger values have pieces of their own."""
_PIECE_BYTES = 256 * 1024
_PIECES = b"\xc1p"
"""Marks a reference to pieces. No value in MessagePack begins with this."""


class _Pieces(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a large value is."""

    prefix: str
    count: int


_read = record_decoder(_Pieces, "a large value of a workflow")


def pieces_of(kept: bytes) -> str:
    """Return what the keys of the pieces of a value begin with, or nothing if it has none."""
    return _read(kept[len(_PIECES) :]).prefix if kept.startswith(_PIECES) else ""


def is_verbatim(kept: bytes) -> bool:
    """Return whether a value was kept as it is, so that there is no need to call `Payloads.read`."""
    return not kept.startswith(b"\xc1")


def check_size(value: bytes) -> None:
    """Raise `TooLarge` if a value is too large to be the arguments or the result of a run."""
    if len(value) > MAX_BYTES:
        raise TooLarge(
            f"it has {len(value) / 2**20:.0f} MiB; the limit is {MAX_BYTES // 2**20}",
            hint="keep it elsewhere, and pass on where it is",
        )


class Payloads:
    """The values of the run `path`, and the pieces of large ones. Writes of pieces are fenced by `owner`."""

    has_pieces: bool = False
    """Whether a value was kept in pieces."""

    def __init__(
        self, store: Store, keys: RunKeys, path: str, hook: PayloadHook, owner: Owner | None
    ) -> None:
        self._store = store
        self._keys = keys
        self._path = path
        self._hook = hook
        self._owner = owner
        self.encode: Callable[[bytes], bytes] = hook.encode
        """Does as `keep` for a small value."""

    def is_plain(self, value: bytes) -> bool:
        """Return whether a value is stored as it is, so that there is no need to call `keep`."""
        return not self._hook.is_active and len(value) <= INLINE_BYTES

    async def keep(self, value: bytes, lease: int = 0, under: str = "") -> bytes:
        """Return what to keep of a value; write its pieces, if it is large. `TooLarge` above 64 MiB.

        The pieces belong to this run, unless `under` is the prefix of another one's.
        """
        if len(value) <= INLINE_BYTES:  # Before it is encoded: callers rely on that not to need pieces.
            return self._hook.encode(value)
        check_size(value)
        kept, self.has_pieces = self._hook.encode(value), True
        prefix = (
            f"{under or self._keys.pieces(self._path)}{hashlib.blake2b(kept, digest_size=12).hexdigest()}/"
        )
        size = min(_PIECE_BYTES, self._store.guarantees.max_value_bytes)
        starts = range(0, len(kept), size)
        for number, start in enumerate(starts):
            put = Put(f"{prefix}{number:06}", kept[start : start + size], lease)
            await self._store.commit(Commit((put,), (), () if self._owner is None else self._owner.checks))
        return _PIECES + msgspec.msgpack.encode(_Pieces(prefix, len(starts)))

    async def read(self, kept: bytes) -> bytes:
        """Return the value that `keep` was given. Raises `UndecodablePayload`."""
        if is_verbatim(kept):
            return kept
        if kept.startswith(_PIECES):
            self.has_pieces = True
            pieces, parts = _read(kept[len(_PIECES) :]), []
            for number in range(pieces.count):
                entry = await self._store.get(f"{pieces.prefix}{number:06}")
                if entry is None:
                    raise CorruptData(f"a part of a large value of the run {self._path} is gone")
                parts.append(entry.value)
            kept = b"".join(parts)
        return self._hook.decode(kept)


class RunJournal(Journal):
    """Where the steps of a run keep their pages. Their results are kept like the run's other values."""

    def __init__(self, store: Store, prefix: str, *, owner: Owner, payloads: Payloads) -> None:
        super().__init__(store, prefix, owner=owner, payload_hook=PLAIN_PAYLOADS)
        self._payloads = payloads

    async def put(self, key: str, record: StepRecord, lease: int = 0) -> Put:
        kept = await self._payloads.keep(record.result)
        return await super().put(key, msgspec.structs.replace(record, result=kept), lease)

    async def open(self, value: bytes) -> StepRecord:
        record = read_record(value)
        return msgspec.structs.replace(record, result=await self._payloads.read(record.result))
