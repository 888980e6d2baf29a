"""How the values of a strong map become bytes in the Store, and back."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import Generic, TypeVar

import msgspec

from ...errors import CorruptData, InvalidArgument
from ...ports.codec import UNENCODABLE, UNREADABLE, Codec, UnknownFields, codec_for, type_name
from ...ports.codec.encryption import ENCRYPTED, EncryptionKeys, MissingKey
from ...ports.context import current
from ...ports.entropy import Entropy
from ...ports.store import Entry
from .deadlines import without_deadline

__all__ = ["Item", "MapValues"]

V = TypeVar("V")

_log = logging.getLogger("coterie.state")


class Item(msgspec.Struct, Generic[V], frozen=True):
    """An entry of a map; `version` is what `put(expect=...)` takes."""

    key: str
    value: V
    version: int
    expires_at: float | None = None
    """When its time to live ends, in seconds since 1970 by the cluster's clock. None if it has none."""


class MapValues(Generic[V]):
    """The part of a `StrongMap` that encodes, encrypts and checks its values."""

    def __init__(self, name: str, tp: type[V], encrypt: EncryptionKeys | None) -> None:
        self.name = name
        self.type = tp
        self.encrypt: EncryptionKeys | None = encrypt
        self.codec: Codec[V] = codec_for(tp)
        self._scope = f"map/{name}"
        self._unknown = UnknownFields(self.codec)

    def encode(self, value: V, former: Entry | None = None, stored: str = "") -> bytes:
        """Return `value` as the store keeps it; raise `InvalidArgument` if it is not of the map's type.

        It keeps the fields of the `former` entry that only a later version of the program knows. An
        encrypted map needs the key in the store, `stored`.
        """
        try:
            written = self.codec.encode_valid(value)
        except UNENCODABLE as error:
            raise InvalidArgument(f"a value cannot be kept in the map {self.name!r}: {error}") from error
        if former is not None:
            written = self._unknown.keep(self.opened(former), written)
        return self.sealed(stored, written)

    def sealed(self, stored: str, written: bytes) -> bytes:
        """Return an encoded value, encrypted for the key `stored` if the map is encrypted."""
        if self.encrypt is None:
            return written
        return self.encrypt.encrypt(written, self._scope, stored, current().bindings[Entropy].secret)

    def opened(self, entry: Entry) -> bytes:
        """Undo `sealed`. Raises `CorruptData` if that is not possible."""
        value = without_deadline(entry.value)
        if self.encrypt is None:
            return value
        return self.encrypt.decrypt(value, self._scope, entry.key)

    def has_unknown_fields(self, stored: str) -> bool:
        """Return whether an entry was read that has fields which only a later version knows."""
        return stored in self._unknown.places

    def readable(self, entries: Iterable[Entry]) -> Iterator[tuple[Entry, V]]:
        """Yield each entry with its value, without those that this version of the program cannot read."""
        for entry in entries:
            try:
                value = self.decode(entry)
            except MissingKey:
                raise  # Otherwise a full map could look empty.
            except CorruptData as error:
                _log.warning("left out of a scan or a watch: %s", error)
                continue
            yield entry, value

    def decode(self, entry: Entry) -> V:
        """Return the value of an entry; raise `CorruptData` if it is not of the map's type."""
        written = self.opened(entry)
        try:
            value = self.codec.read(written)
        except UNREADABLE as error:
            if written.startswith(ENCRYPTED):
                raise MissingKey(
                    f"{entry.key!r} is encrypted", hint="declare the map with encrypt="
                ) from None
            raise CorruptData(
                f"the entry {entry.key!r} of the map {self.name!r} is "
                f"not a valid {type_name(self.type)}: {error}",
                hint="was the map's type changed? give new fields defaults, or use a new map name",
            ) from error
        if self.codec.has_objects:
            self._unknown.note(entry.key, written, value)
        return value
