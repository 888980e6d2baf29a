"""The encoding and decoding of a strong map's values."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TypeForm

import msgspec

from ..codec import (
    UNENCODABLE,
    UNREADABLE,
    Codec,
    PayloadHook,
    UndecodablePayload,
    UnknownFields,
    codec_for,
    type_name,
)
from ..errors import CorruptData, InvalidArgument
from ..kernel.runtime import Runtime
from ..ports.store import Entry
from .deadlines import without_deadline

_log = logging.getLogger("coterie.state")


def _log_skipped(error: CorruptData) -> None:
    _log.warning("skipped an unreadable entry: %s", error)


class Item[V](msgspec.Struct, frozen=True):
    """An entry of a map. Pass `version` to `put(expect=...)` for a compare-and-set."""

    key: str
    value: V
    version: int
    expires_at: float | None = None
    """When the entry expires, in seconds since 1970 by the cluster's clock. None if it never expires."""


class MapValues[V]:
    """The part of a `StrongMap` that encodes and checks its values."""

    def __init__(self, name: str, tp: TypeForm[V], payload_hook: PayloadHook) -> None:
        """Only Coterie calls this constructor."""
        self.name = name
        """The name under which it is declared."""
        self.type = tp
        """The type of the values."""
        self._payload_hook: PayloadHook = payload_hook
        self._codec: Codec[V] = codec_for(tp)
        self._after_edit: Callable[[Runtime, str], Awaitable[object]] | None = None
        """Called with the stored key after an operator has changed an entry, to invalidate caches."""
        self._unknown = UnknownFields(self._codec)

    def _encode(self, value: V, former: Entry | None = None) -> bytes:
        """Encode `value` for the Store. Raises `InvalidArgument` if it is not of the map's type.

        Fields of the `former` entry that only a later version of the application knows are preserved.
        """
        written = self._encode_plain(value)
        if former is not None:
            written = self._unknown.keep(self._payload_of(former), written)
        return self._payload_hook.encode(written)

    def _encode_plain(self, value: V) -> bytes:
        """Like `_encode`, but without the payload codec."""
        try:
            return self._codec.encode(value)
        except UNENCODABLE as error:
            raise InvalidArgument(f"a value cannot be stored in the map {self.name!r}: {error}") from error

    def _payload_of(self, entry: Entry) -> bytes:
        """Return an entry's value in the form that `_encode_plain` produces. Raises `UndecodablePayload`."""
        return self._payload_hook.decode(without_deadline(entry.value))

    def _has_unknown_fields(self, stored: str) -> bool:
        """Return whether the entry, when it was read, had fields that only a later version knows."""
        return stored in self._unknown.places

    def _readable(
        self, entries: Iterable[Entry], on_unreadable: Callable[[CorruptData], object] = _log_skipped
    ) -> Iterator[tuple[Entry, V]]:
        """Yield each entry with its value, skipping entries that this version of the app cannot decode."""
        for entry in entries:
            try:
                value = self._decode(entry)
            except UndecodablePayload:
                raise  # Otherwise a full map could look empty.
            except CorruptData as error:
                on_unreadable(error)
                continue
            yield entry, value

    def _decode(self, entry: Entry) -> V:
        """Return the value of an entry; raise `CorruptData` if it is not of the map's type."""
        written = self._payload_hook.decode(without_deadline(entry.value))
        try:
            value = self._codec.read(written)
        except UNREADABLE as error:
            raise CorruptData(
                f"the entry {entry.key!r} of the map {self.name!r} is "
                f"not a valid {type_name(self.type)}: {error}",
                hint="if the map's type has changed, give the new fields defaults, or use a new map name",
            ) from error
        if self._codec.has_objects:
            self._unknown.note(entry.key, written, value)
        return value
