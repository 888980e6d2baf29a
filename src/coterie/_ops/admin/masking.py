"""Masks the secrets in the app's values before they are displayed. `masked` is the only place that does so.

A secret is known by its name, such as `password`, or by its declared type, such as pydantic's `SecretStr`.
Stored data has no types. So `Secrets` collects what the typed values hold, and `masked` then hides that
wherever it appears, even if the code has unwrapped it and passed it on.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from coterie._core.codec import UNENCODABLE, Codec, encode_hook, fields_of, parts
from coterie._core.codec.descriptions import is_model
from coterie._core.errors import CoterieError
from coterie._core.telemetry.logs import mask_secrets

__all__ = ["MASK", "Secrets", "masked"]

MASK = "(secret)"
_URL_PASSWORD = re.compile(r"(://[^/@:\s]*:)[^/@\s]+@")


class Secrets:
    """The secrets that the types of some values declare."""

    def __init__(self) -> None:
        self.values: set[object] = set()
        self.fields: set[str] = set()
        """The names of the secret fields of values that no longer fit their type."""

    def collect(self, value: object) -> object:
        """Add the secrets in a typed value. Return the value as plain data, which still has to be masked."""
        try:
            return msgspec.to_builtins(value, str_keys=True, enc_hook=self._plain)
        except UNENCODABLE:  # Such as a tuple as a key. Its `repr` could not be masked by name.
            if isinstance(value, dict):
                return {str(key): self.collect(each) for key, each in value.items()}
            return f"<{type(value).__name__}>"

    def collect_stored(self, codec: object, encoded: bytes) -> None:
        """Add the secrets in an encoded value. This does nothing unless `codec` is a `Codec`."""
        if not isinstance(codec, Codec):
            return
        try:
            self.collect(codec.decode(encoded))
        except CoterieError:
            for part in parts(codec.info, in_models=True):
                self.fields.update(each.encode_name for each in fields_of(part) if _holds_secret(each.type))

    def _plain(self, part: Any) -> object:
        if _is_secret(type(part)):
            self.values.update(_leaves(self.collect(part.get_secret_value())))
            return MASK
        if is_model(type(part)):
            return dict(part)
        with suppress(TypeError):
            return encode_hook(part)
        return f"<{type(part).__name__}>"


def masked(plain: object, secrets: Secrets) -> object:
    """Return plain data without `secrets`, the values of names such as `password`, and passwords in URLs."""
    return mask_secrets(_without(plain, secrets))


def _without(plain: object, secrets: Secrets) -> object:
    if isinstance(plain, dict):
        return {
            name: MASK if name in secrets.fields else _without(each, secrets) for name, each in plain.items()
        }
    if isinstance(plain, list | tuple):
        return [_without(each, secrets) for each in plain]
    if not isinstance(plain, bool) and plain in secrets.values:
        return MASK
    if isinstance(plain, float) and not math.isfinite(plain):
        return repr(plain)  # JSON would turn it into null.
    if isinstance(plain, str) and "://" in plain:
        return _URL_PASSWORD.sub(rf"\1{MASK}@", plain)
    return plain


def _is_secret(cls: object) -> bool:
    return hasattr(cls, "get_secret_value")


def _holds_secret(info: msgspec.inspect.Type) -> bool:
    return any(_is_secret(getattr(part, "cls", None)) for part in parts(info))


def _leaves(plain: object) -> Iterator[object]:
    if isinstance(plain, dict):
        plain = list(plain.values())
    if isinstance(plain, list | tuple):
        for each in plain:
            yield from _leaves(each)
    elif plain and plain is not True:
        yield plain
