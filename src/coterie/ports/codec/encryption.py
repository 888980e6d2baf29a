"""`EncryptionKeys`: values that are unreadable to anyone who has only the engine's disk or a backup.

An encrypted value is `ENCRYPTED`, 4 bytes that identify the key, a random nonce of 12 bytes, and the output
of AES-256-GCM. Each scope, such as a map, has its own subkey, derived with HMAC-SHA-256.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable
from typing import Any

from ...errors import CorruptData, InvalidConfiguration

__all__ = ["ENCRYPTED", "EncryptionKeys", "MissingKey", "key_id"]

ENCRYPTED = b"\xc1e"
"""No value in MessagePack or JSON begins like this."""
_SHORTEST = 32
_HEADER = len(ENCRYPTED) + 4
_NONCE = 12
_MAX_CIPHERS = 10_000


class MissingKey(CorruptData):
    """The value may be intact, but this process does not have its key."""


def key_id(value: bytes) -> bytes:
    """Return the id of the key that encrypted `value`; empty if it is not encrypted."""
    return value[len(ENCRYPTED) : _HEADER] if value.startswith(ENCRYPTED) else b""


class _Ring:
    """The keys of one moment."""

    def __init__(self, lines: tuple[str, ...]) -> None:
        self.keys: dict[bytes, bytes] = {}
        self.ciphers: dict[tuple[bytes, str], Any] = {}
        for key in lines:
            if type(key) is not str or len(key) < _SHORTEST:
                raise InvalidConfiguration(
                    f"an encryption key must be text of at least {_SHORTEST} random characters",
                    hint="make one with `openssl rand -hex 32`",
                )
            id_ = hashlib.sha256(b"id" + key.encode()).digest()[:4]
            self.keys[id_] = key.encode()
        self.first: bytes = next(iter(self.keys), b"")
        """The id of the key that encrypts."""


class EncryptionKeys:
    """Keys for maps, topics and workflows that store their values encrypted. The first encrypts, all decrypt.

        keys = EncryptionKeys(os.environ["SHOP_KEY"])

    A key is text of at least 32 random characters, the same on each node.
    Needs `pip install 'coterie[security]'`.

    An unencrypted value is refused, since anybody who can write to the engine could have made it. Two options
    lift that while you migrate: `accept_plaintext` reads such values, and `decrypt_only` also writes them.
    """

    def __init__(
        self,
        newest: str,
        *older: str,
        accept_plaintext: bool = False,
        decrypt_only: bool = False,
    ) -> None:
        self.decrypt_only: bool = decrypt_only
        self.accept_plaintext: bool = accept_plaintext or decrypt_only
        self._cached = _Ring((newest, *older))
        try:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ImportError:
            raise InvalidConfiguration(
                "encrypted values need the library cryptography", hint="pip install 'coterie[security]'"
            ) from None
        self._new_cipher: Callable[[bytes], Any] = AESGCM
        self._invalid: type[Exception] = InvalidTag

    def __repr__(self) -> str:
        return "EncryptionKeys((secret))"

    def current(self) -> bytes:
        """Return the id of the key that encrypts new values; empty with `decrypt_only`."""
        return b"" if self.decrypt_only else self._ring().first

    def retired(self) -> set[bytes]:
        """Return the ids of the keys that only decrypt."""
        ring = self._ring()
        return ring.keys.keys() - (() if self.decrypt_only else (ring.first,))

    def encrypt(self, value: bytes, scope: str, place: str, secret: Callable[[int], bytes]) -> bytes:
        """Return `value` encrypted, so that it decrypts only for the same `scope` and `place`.

        `secret` returns random bytes: `Entropy.secret`.
        """
        if self.decrypt_only:
            return value
        ring, nonce = self._ring(), secret(_NONCE)
        id_ = ring.first
        sealed: bytes = self._cipher(ring, id_, scope).encrypt(nonce, value, place.encode())
        return ENCRYPTED + id_ + nonce + sealed

    def decrypt(self, value: bytes, scope: str, place: str) -> bytes:
        """Return what `encrypt` was given.

        Raises `CorruptData` if the key is missing, or if the value was changed, moved or never encrypted.
        """
        if not (id_ := key_id(value)):
            if self.accept_plaintext:
                return value
            raise CorruptData(
                f"a value of {scope} is not encrypted",
                hint="it may be forged; to read older data, use EncryptionKeys(..., accept_plaintext=True)",
            )
        ring = self._ring()
        if id_ not in ring.keys:
            raise MissingKey(
                f"a value of {scope} is encrypted with a key that this program does not have: {id_.hex()}",
                hint="add that key; every node needs a key before any node encrypts with it",
            )
        nonce, sealed = value[_HEADER : _HEADER + _NONCE], value[_HEADER + _NONCE :]
        try:
            plain: bytes = self._cipher(ring, id_, scope).decrypt(nonce, sealed, place.encode())
        except (self._invalid, ValueError) as error:
            raise CorruptData(f"an encrypted value of {scope} was changed, or is in a wrong place") from error
        return plain

    def mark(self, digest: bytes) -> bytes:
        """Return what to store in place of a digest, so that guesses cannot be tested without the key."""
        ring = self._ring()
        return digest if self.decrypt_only else _mark(ring.keys[ring.first], digest)

    def is_mark(self, stored: bytes, digest: bytes) -> bool:
        """Return whether `stored` stands for `digest`, under any of the keys."""
        if stored == digest:
            return self.accept_plaintext or not digest
        return any(stored == _mark(key, digest) for key in self._ring().keys.values())

    def marks(self, digest: bytes) -> list[bytes]:
        """Return all that may stand for `digest`, under any of the keys."""
        marks = [_mark(key, digest) for key in self._ring().keys.values()]
        return [*marks, digest] if self.accept_plaintext else marks

    def _ring(self) -> _Ring:
        return self._cached

    def _cipher(self, ring: _Ring, id_: bytes, scope: str) -> Any:
        cipher = ring.ciphers.get((id_, scope))
        if cipher is None:
            if len(ring.ciphers) >= _MAX_CIPHERS:
                ring.ciphers.clear()
            subkey = hmac.digest(ring.keys[id_], b"aes" + scope.encode(), "sha256")
            cipher = ring.ciphers[id_, scope] = self._new_cipher(subkey)
        return cipher


def _mark(key: bytes, digest: bytes) -> bytes:
    return hmac.digest(key, b"mark" + digest, "sha256")[: len(digest)]
