"""How a run's values are stored: encoded by the payload codec, and split into pieces if they are large.

The pieces are separate Store entries, so a large value is not sent again with every write of the record or
the head that it belongs to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import msgspec

from ..codec import PLAIN_PAYLOADS, PayloadHook, record_decoder
from ..effects import Journal, Owner, StepRecord, read_record
from ..errors import CorruptData, TooLarge
from ..ports import Store
from ..ports.store import Commit, Put
from .keys import RunKeys

__all__ = ["INLINE_BYTES", "MAX_BYTES", "Payloads", "RunJournal", "check_size", "is_verbatim", "pieces_of"]

MAX_BYTES = 64 * 1024 * 1024
"""The size limit for an argument or a result."""
INLINE_BYTES = 32 * 1024
"""Values larger than this are stored in separate pieces."""
_PIECE_BYTES = 256 * 1024
_PIECES = b"\xc1p"
"""The prefix that marks a reference to pieces. No MessagePack value begins with these bytes."""


class _Pieces(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to the pieces of a large value."""

    prefix: str
    count: int


_read = record_decoder(_Pieces, "a large value of a workflow")


def pieces_of(kept: bytes) -> str:
    """Return the key prefix of a stored value's pieces, or an empty string if it has none."""
    return _read(kept[len(_PIECES) :]).prefix if kept.startswith(_PIECES) else ""


def is_verbatim(kept: bytes) -> bool:
    """Return whether a value was stored unchanged, so that there is no need to call `Payloads.read`."""
    return not kept.startswith(b"\xc1")


def check_size(value: bytes) -> None:
    """Raise `TooLarge` if a value is too large to be the arguments or the result of a run."""
    if len(value) > MAX_BYTES:
        raise TooLarge(
            f"it has {len(value) / 2**20:.0f} MiB; the limit is {MAX_BYTES // 2**20}",
            hint="keep it elsewhere, and pass on where it is",
        )


class Payloads:
    """Stores and reads the values of the run `path`. Writes of pieces are fenced by `owner`."""

    has_pieces: bool = False
    """Whether the run may have a value that is stored in pieces."""

    def __init__(
        self, store: Store, keys: RunKeys, path: str, hook: PayloadHook, owner: Owner | None
    ) -> None:
        self._store = store
        self._keys = keys
        self._path = path
        self._hook = hook
        self._owner = owner
        self.encode: Callable[[bytes], bytes] = hook.encode
        """The synchronous equivalent of `keep`, for a small value."""

    def is_plain(self, value: bytes) -> bool:
        """Return whether a value can be stored unchanged, so that there is no need to call `keep`."""
        return not self._hook.is_active and len(value) <= INLINE_BYTES

    async def keep(self, value: bytes, lease: int = 0, under: str = "") -> bytes:
        """Return the stored form of a value, first writing its pieces if it is large.

        The pieces belong to this run, unless `under` gives another key prefix. Raises `TooLarge` above 64
        MiB.
        """
        # Compare the size before encoding, because callers rely on that size to know that no pieces are
        # needed.
        if len(value) <= INLINE_BYTES:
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
        """Return the original value for a result of `keep`. Raises `UndecodablePayload`."""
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
    """The journal in which a run's steps store their pages. Results are stored through `Payloads`."""

    def __init__(self, store: Store, prefix: str, *, owner: Owner, payloads: Payloads) -> None:
        super().__init__(store, prefix, owner=owner, payload_hook=PLAIN_PAYLOADS)
        self._payloads = payloads

    async def put(self, key: str, record: StepRecord, lease: int = 0) -> Put:
        kept = await self._payloads.keep(record.result)
        return await super().put(key, msgspec.structs.replace(record, result=kept), lease)

    async def open(self, value: bytes) -> StepRecord:
        record = read_record(value)
        return msgspec.structs.replace(record, result=await self._payloads.read(record.result))
