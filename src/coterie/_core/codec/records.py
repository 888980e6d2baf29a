"""Decoding of the small internal records that Coterie keeps in a Store."""

from collections.abc import Callable

import msgspec

from ..errors import CorruptData


def record_decoder[T](kind: type[T], what: str) -> Callable[[bytes], T]:
    """Return a decoder for MessagePack records of type `kind`.

    The decoder raises `CorruptData` for invalid bytes, with a message about "the record of `what`".
    """
    decode = msgspec.msgpack.Decoder(kind).decode

    def read(value: bytes) -> T:
        try:
            return decode(value)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise CorruptData(
                f"the record of {what} cannot be decoded: {error}",
                hint="check whether a newer version of Coterie or another program wrote it. For data of an "
                "older version, run `coterie migrate`",
            ) from error

    return read
