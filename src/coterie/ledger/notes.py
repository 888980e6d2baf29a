"""Signed checkpoints, and the keys that sign and verify them.

Sources: `signed-note`, `tlog-checkpoint` and `tlog-cosignature` at c2sp.org. Python's own parsers accept far
more than these formats allow, so each string is first matched in full against a regular expression.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Collection
from hashlib import sha256
from importlib.util import find_spec
from typing import NamedTuple

import msgspec
lazy from cryptography.exceptions import InvalidSignature
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from coterie.errors import CorruptData, InvalidConfiguration

from .merkle import HASH

SIGNATURE = b"\1"
"""The type byte of a ledger's Ed25519 key."""
COSIGNATURE = b"\4"
"""The type byte of a witness's Ed25519 key."""

_NAME = r"[^\s+\0-\x1f\ud800-\udfff]+"
_LINE = r"[^\0-\x1f\ud800-\udfff]+\n"
_NOTE = re.compile(rf"(?P<body>{_LINE}(0|[1-9][0-9]{{0,18}})\n({_LINE})(?:{_LINE})*)\n((?:{_LINE}){{1,100}})")
_SIGNATURE = re.compile(rf"— ({_NAME}) (.+)")
_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")
_PRIVATE = "PRIVATE+KEY+"
_ID_BYTES = 4
_KEY_BYTES = 32
_TIME_BYTES = 8
_MAX_BODY_BYTES = 1_000_000
"""The maximum size of a checkpoint's body, the same as in the Go library torchwood."""


def as_base64(data: bytes) -> str:
    return b64encode(data).decode()


def from_base64(text: str) -> bytes | None:
    """Decode Base64, or return None if Go's decoder would reject it. Like Go, ignore carriage returns."""
    text = text.replace("\r", "")
    if not _BASE64.fullmatch(text):
        return None
    return b64decode(text)


class Checkpoint(msgspec.Struct, frozen=True):
    """The size and root hash of a ledger at one moment. `text` is the full checkpoint with its signatures."""

    origin: str
    size: int
    root: bytes
    text: str

    @classmethod
    def parse(cls, text: str) -> Checkpoint:
        """Parse a checkpoint without verifying its signatures. Raises `CorruptData` if it is malformed."""
        found = _NOTE.fullmatch(text)
        if found and len(found["body"].encode()) <= _MAX_BODY_BYTES:
            size = int(found[2])
            root = from_base64(found[3][:-1]) or b""
            if size < 2**63 and len(root) == HASH:
                return cls(text.partition("\n")[0], size, root, text)
        raise CorruptData("the checkpoint is malformed", hint="keep its text exactly, with the last newline")

    @property
    def body(self) -> str:
        """The part of the checkpoint that the signatures cover."""
        return self.text[: self.text.rindex("\n\n") + 1]

    def _signers(self, keys: Collection[Verifier]) -> dict[Verifier, str]:
        """Return the signature line of each key in `keys` that has signed the checkpoint.

        Raises `CorruptData` if a signature is malformed, or if a signature by one of `keys` is invalid.
        """
        known = {(each.name, each.id): each for each in keys}
        body = self.body
        signed: dict[Verifier, str] = {}
        for line in self.text[len(body) + 1 : -1].split("\n"):
            found = _SIGNATURE.fullmatch(line)
            signature = from_base64(found[2]) if found else None
            if not found or signature is None or len(signature) <= _ID_BYTES:
                raise CorruptData("a signature of the checkpoint is malformed")
            key = known.get((found[1], signature[:_ID_BYTES]))
            if key is not None and key not in signed:
                if not key.accepts(body, signature[_ID_BYTES:]):
                    raise CorruptData(f"the signature of {key.name} does not match the checkpoint")
                signed[key] = f"{line}\n"
        return signed


class Verifier(NamedTuple):
    """A public key. Its string form is `NAME+ID+KEY`."""

    name: str
    kind: bytes
    public: bytes

    @classmethod
    def parse(cls, text: str, kind: bytes) -> Verifier:
        name, id_, material = _split_key(text)
        key = cls(name, kind, material[1:])
        if material[:1] != kind or key.id.hex() != id_:
            whose = "a ledger" if kind == SIGNATURE else "a witness that makes cosignatures"
            raise InvalidConfiguration(
                f"the key of {name or 'that line'} is not a public Ed25519 key of {whose}"
            )
        return key

    def __str__(self) -> str:
        return f"{self.name}+{self.id.hex()}+{as_base64(self.kind + self.public)}"

    @property
    def id(self) -> bytes:
        return sha256(f"{self.name}\n".encode() + self.kind + self.public).digest()[:_ID_BYTES]

    def accepts(self, body: str, signature: bytes) -> bool:
        _require_cryptography()

        if self.kind == COSIGNATURE:
            time = int.from_bytes(signature[:_TIME_BYTES])
            signature = signature[_TIME_BYTES:]
            if time >= 2**63:
                return False
            body = f"cosignature/v1\ntime {time}\n{body}"
        try:
            Ed25519PublicKey.from_public_bytes(self.public).verify(signature, body.encode())
        except InvalidSignature:
            return False
        return True


class Signer:
    """The private key of the ledger `origin`, derived from a seed of 32 random bytes."""

    def __init__(self, origin: str, seed: bytes) -> None:
        _require_cryptography()

        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.verifier: Verifier = Verifier(origin, SIGNATURE, self._key.public_key().public_bytes_raw())

    @classmethod
    def parse(cls, text: str) -> Signer:
        """Parse a private key in the format of `reveal`. Error messages never quote the key."""
        origin, id_, material = _split_key(text.removeprefix(_PRIVATE))
        if material[:1] == SIGNATURE:
            signer = cls(origin, material[1:])
            if signer.verifier.id.hex() == id_:
                return signer
        raise InvalidConfiguration("invalid private key for a ledger", hint="see `coterie ledger key`")

    def reveal(self) -> str:
        """Return the private key in the format of Go's package `sumdb/note`."""
        public = self.verifier
        material = as_base64(SIGNATURE + self._key.private_bytes_raw())
        return f"{_PRIVATE}{public.name}+{public.id.hex()}+{material}"

    def sign(self, size: int, root: bytes) -> Checkpoint:
        origin = self.verifier.name
        body = f"{origin}\n{size}\n{as_base64(root)}\n"
        signature = as_base64(self.verifier.id + self._key.sign(body.encode()))
        return Checkpoint(origin, size, root, f"{body}\n— {origin} {signature}\n")


def checked_origin(origin: str) -> str:
    """Return `origin`; raise `InvalidConfiguration` unless it can be the name of a key."""
    if type(origin) is not str or len(origin) > 200 or not re.fullmatch(_NAME, origin) or "#" in origin:
        raise InvalidConfiguration(
            "the origin of a ledger must have at most 200 characters, without spaces, + or #, got "
            f"{origin!r:.60}",
            hint="use a URL of yours without its scheme, such as shop.example/sales",
        )
    return origin


def _split_key(key: str) -> tuple[str, str, bytes]:
    """Split a key into its name, its id, and its type byte plus key bytes.

    All are empty if it is malformed.
    """
    found = re.fullmatch(rf"({_NAME})\+([0-9a-fA-F]{{8}})\+(.+)", key)
    if found:
        material = from_base64(found[3]) or b""
        if len(material) == 1 + _KEY_BYTES:
            return found[1], found[2].lower(), material
    return "", "", b""


def _require_cryptography() -> None:
    if find_spec("cryptography") is None:
        raise InvalidConfiguration(
            "a ledger needs the package cryptography", hint="pip install 'coterie[security]'"
        )
