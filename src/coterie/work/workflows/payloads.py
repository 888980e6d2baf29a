"""How the values of a run are kept: encrypted if the workflow says so, and large ones in pieces of their own.

Then a large value does not travel with each write of the record or the head that it belongs to.
"""

from __future__ import annotations

import hashlib

import msgspec

from ...errors import CorruptData, TooLarge
from ...ports import Entropy, Store
from ...ports.codec import EncryptionKeys, record_decoder
from ...ports.codec.encryption import ENCRYPTED
from ...ports.store import Check, Commit, Put
from .keys import Keys

__all__ = ["INLINE_BYTES", "MAX_BYTES", "Payloads", "Seals", "pieces_of"]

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


class Seals:
    """How the values of the run `path` are encrypted, if the workflow says so. Reads small ones."""

    def __init__(self, keys: Keys, path: str, encryption: EncryptionKeys | None) -> None:
        self._scope = keys.all
        self._path = path
        self._encryption = encryption

    def open(self, kept: bytes) -> bytes:
        """Return the value that was sealed."""
        if self._encryption is not None and kept:
            return self._encryption.decrypt(kept, self._scope, self._path)
        if kept.startswith(ENCRYPTED):
            raise CorruptData(
                f"the values of the run {self._path} are encrypted",
                hint="declare the workflow with its keys: @app.workflow(encrypt=...)",
            )
        return kept

    def mark(self, digest: bytes) -> bytes:
        """Return a digest as it is stored. With encryption, nobody can test guesses against that."""
        return digest if self._encryption is None else self._encryption.mark(digest)

    def marks(self, digest: bytes) -> list[bytes]:
        """Return all that `mark` may have made of a digest, also with earlier keys."""
        return [digest] if self._encryption is None else self._encryption.marks(digest)

    def is_mark(self, kept: bytes, digest: bytes) -> bool:
        """Return whether `kept` is what `mark` makes of `digest`."""
        return kept == digest if self._encryption is None else self._encryption.is_mark(kept, digest)

    def marks_any(self, kept: bytes, digests: tuple[bytes, ...]) -> bool:
        """Return whether any of the marks joined in `kept` matches the digest at the same position."""
        size = len(digests[0])
        return any(self.is_mark(kept[at * size :][:size], each) for at, each in enumerate(digests))


class Payloads(Seals):
    """The values of the run `path`, and the pieces of large ones."""

    def __init__(
        self, store: Store, entropy: Entropy, keys: Keys, path: str, encryption: EncryptionKeys | None
    ) -> None:
        super().__init__(keys, path, encryption)
        self._store = store
        self._secret = entropy.secret
        self._prefix = keys.pieces(path)
        self.checks: tuple[Check, ...] = ()
        """The fence for writes of pieces."""
        self.has_pieces: bool = False
        """Whether a value was kept in pieces."""

    def is_plain(self, value: bytes) -> bool:
        """Return whether a value is stored as it is, so that there is no need to call `keep`."""
        return self._encryption is None and len(value) <= INLINE_BYTES

    async def keep(self, value: bytes, lease: int = 0, under: str = "") -> bytes:
        """Return what to keep of a value; write its pieces, if it is large. `TooLarge` above 64 MiB.

        The pieces belong to this run, unless `under` is the prefix of another one's.
        """
        kept = self.seal(value)
        if len(kept) <= INLINE_BYTES:
            return kept
        if len(kept) > MAX_BYTES:
            raise TooLarge(
                f"it has {len(kept) / 2**20:.0f} MiB; the limit is {MAX_BYTES // 2**20}",
                hint="keep it elsewhere, and pass on where it is",
            )
        self.has_pieces = True
        prefix = f"{under or self._prefix}{hashlib.blake2b(kept, digest_size=12).hexdigest()}/"
        size = min(_PIECE_BYTES, self._store.guarantees.max_value_bytes)
        starts = range(0, len(kept), size)
        for number, start in enumerate(starts):
            put = Put(f"{prefix}{number:06}", kept[start : start + size], lease)
            await self._store.commit(Commit((put,), (), self.checks))
        return _PIECES + msgspec.msgpack.encode(_Pieces(prefix, len(starts)))

    async def read(self, kept: bytes) -> bytes:
        """Return the value that `keep` or `seal` was given."""
        if self._encryption is None and not kept.startswith(b"\xc1"):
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
        return self.open(kept)

    def seal(self, value: bytes) -> bytes:
        """Return a small value as it is kept."""
        if self._encryption is None or not value:
            return value
        return self._encryption.encrypt(value, self._scope, self._path, self._secret)
