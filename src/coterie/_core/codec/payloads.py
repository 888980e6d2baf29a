"""The hook with which an application transforms its data, usually to encrypt it, before it is stored."""

import re
from base64 import b64decode, b64encode
from typing import Protocol

from ..errors import CorruptData, InvalidConfiguration, Unavailable

_ENCODED_TEXT = re.compile(r"\(encoded ([A-Za-z0-9+/=]+)\)")
_ENCODED = b"\xc1e"
"""The prefix of a payload that a `PayloadCodec` has encoded. No MessagePack or JSON value starts with it."""


class PayloadCodec(Protocol):
    """Transforms the payloads that an app stores, usually to encrypt them: `App("shop", payload_codec=...)`.

    Payloads are arguments, results, signals, map values, and similar data of extensions, including those in
    the rows that Coterie writes to your own database. Keys, ids, headers and errors are not payloads.

    Both methods are called on the event loop and on other threads, so they must be fast and thread-safe.
    """

    def encode(self, payload: bytes, /) -> bytes:
        """Return the bytes to store in place of `payload`. The result may differ from call to call."""
        ...

    def decode(self, stored: bytes, /) -> bytes:
        """Return the payload that `encode` was given, or raise any exception if that is not possible."""
        ...


def without_encoded_text(stored: str) -> str:
    """Shorten the results of `PayloadHook.encode_text`, for a reader that has no codec."""
    return _ENCODED_TEXT.sub("(encoded)", stored)


class UndecodablePayload(CorruptData):
    """The payload may be intact, but this process cannot decode it. Work that needs it is not abandoned."""


class PayloadHook:
    """Applies an app's `PayloadCodec`, if it has one. A payload that was stored without it stays readable."""

    __slots__ = ("_codec",)

    def __init__(self, codec: PayloadCodec | None = None) -> None:
        methods = (getattr(codec, name, None) for name in ("encode", "decode"))
        if codec is not None and (isinstance(codec, type) or not all(map(callable, methods))):
            raise InvalidConfiguration(
                f"payload_codec must have the methods encode and decode, but it is a {type(codec).__name__}",
                hint="pass an instance of a class in which both take bytes and return bytes",
            )
        self._codec = codec

    @property
    def is_active(self) -> bool:
        """Whether there is a codec."""
        return self._codec is not None

    def encode(self, payload: bytes) -> bytes:
        """Return the stored form of `payload`. An empty payload stays empty. Codec errors propagate."""
        if self._codec is None or not payload:
            return payload
        return _ENCODED + self._codec.encode(payload)

    def encode_text(self, text: str) -> str:
        """Return the stored form of an error's text, which may quote payloads. It is still text."""
        if self._codec is None or not text or _ENCODED_TEXT.fullmatch(text):
            return text
        return f"(encoded {b64encode(self.encode(text.encode(errors='replace'))).decode()})"

    def decode_text(self, stored: str) -> str:
        """Return the text that `encode_text` was given. What cannot be decoded stays as it is."""

        def decoded(match: re.Match[str]) -> str:
            try:
                return self.decode(b64decode(match[1])).decode()
            except UndecodablePayload, ValueError:
                return match[0]

        return stored if self._codec is None else _ENCODED_TEXT.sub(decoded, stored)

    def decode(self, stored: bytes) -> bytes:
        """Return the payload that `encode` was given. Raises `UndecodablePayload`."""
        if not stored.startswith(_ENCODED):
            return stored
        if self._codec is None:
            raise UndecodablePayload(
                "a stored value was encoded by a payload codec, but this program has none",
                hint="pass the same codec to every version of the app: App(..., payload_codec=...)",
            )
        try:
            return self._codec.decode(stored[len(_ENCODED) :])
        except Exception as error:
            raise UndecodablePayload(
                f"the payload codec cannot decode a stored value: {type(error).__name__}",
                hint="deploy a new key to every process before any process encrypts with it",
            ) from error

    def decode_result(self, stored: bytes) -> bytes:
        """Like `decode`, for the result of finished work. Raises `Unavailable` if it cannot be decoded."""
        try:
            return self.decode(stored)
        except UndecodablePayload as error:
            raise Unavailable(error.message, hint=error.hint) from None


PLAIN_PAYLOADS = PayloadHook()
"""The hook of an app without a codec."""
