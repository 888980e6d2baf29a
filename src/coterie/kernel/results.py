"""Encrypts the results that are stored to be returned again: those of idempotent methods and of steps."""

from __future__ import annotations

from ..errors import CorruptData, Unavailable
from ..ports import Entropy
from ..ports.codec.encryption import ENCRYPTED, EncryptionKeys

__all__ = ["EncryptedResults"]

_MARK = b"\xc1r"
_SCOPE = "stored results"


class EncryptedResults:
    """Implements `Payloads` for an app that calls `app.encrypt_results`."""

    def __init__(self, keys: EncryptionKeys, entropy: Entropy) -> None:
        self._keys = keys
        self._entropy = entropy

    async def keep(self, value: bytes) -> bytes:
        """Return what to store. A map's encrypted value stays as it is, so that `rekey` can see its key."""
        if not value or value.startswith(ENCRYPTED) or self._keys.decrypt_only:
            return value
        return _MARK + self._keys.encrypt(value, _SCOPE, "", self._entropy.secret)

    async def read(self, kept: bytes) -> bytes:
        """Return the value that `keep` was given."""
        if not kept or kept.startswith(ENCRYPTED):
            return kept
        try:
            return self._keys.decrypt(kept.removeprefix(_MARK), _SCOPE, "")
        except CorruptData as error:  # The work was done, so the outcome must not be `not_applied`.
            raise Unavailable(error.message, hint=error.hint) from None
