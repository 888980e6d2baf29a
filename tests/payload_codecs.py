"""A payload codec for tests. It really encrypts, and its output is random and a third larger."""

from base64 import urlsafe_b64encode

from cryptography.fernet import Fernet, MultiFernet


class Encrypting:
    """Each letter of `keys` stands for a key. The first encrypts, and all decrypt."""

    def __init__(self, keys: str = "k") -> None:
        self.use(keys)

    def use(self, keys: str) -> None:
        self._fernet = MultiFernet([Fernet(urlsafe_b64encode(each.encode() * 32)) for each in keys])

    def encode(self, payload: bytes) -> bytes:
        return self._fernet.encrypt(payload)

    def decode(self, stored: bytes) -> bytes:
        return self._fernet.decrypt(stored)
