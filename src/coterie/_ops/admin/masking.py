"""Masks the secrets in the app's values before they are displayed. `masked` is the only place that does so.

A secret is known by its name, such as `password`, or by its declared type, such as pydantic's `SecretStr`.
Stored data has no types, and may lack names. So `Secrets` collects the secrets of typed values, and `masked`
then hides them wherever they appear, even if the code has unwrapped them and passed them on.
"""

import dataclasses
import math
import re
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from coterie._core.codec import UNENCODABLE, Codec, encode_hook, fields_of, parts
from coterie._core.codec.descriptions import UNSET_KEY, is_model
from coterie._core.errors import CoterieError, InvalidArgument
from coterie._core.telemetry.logs import is_secret_name, mask_secrets

MASK = "(secret)"
_URL_PASSWORD = re.compile(r"(://[^/@:\s]*:)[^/@\s]+@")
_MIN_INSIDE_TEXT = 6
"""A shorter secret is masked only where it is a whole value."""


class Secrets:
    """The secrets in the values that are displayed together."""

    def __init__(self) -> None:
        self.values: set[object] = set()
        self.fields: set[str] = set()
        """The names of secret fields, for values whose type is not known exactly."""

    def collect(self, value: object) -> object:
        """Add the secrets in a typed value. Return the value as plain data, which still has to be masked."""
        try:
            return self._plain(value)
        except RecursionError:
            return f"<{type(value).__name__}>"

    def collect_stored(self, codec: object, encoded: bytes) -> None:
        """Add the secrets in an encoded value. This does nothing unless `codec` is a `Codec`."""
        if not isinstance(codec, Codec):
            return
        try:
            self.collect(codec.decode(encoded))
        except CoterieError:
            self.collect_fields(codec)

    def collect_fields(self, codec: object) -> None:
        """Add the names of the secret fields in the type of a `Codec`."""
        if isinstance(codec, Codec):
            for part in parts(codec.info, in_models=True):
                self.fields.update(each.encode_name for each in fields_of(part) if holds_secret(each.type))

    def _plain(self, value: Any) -> object:
        if value is None or type(value) in {str, int, float, bool}:
            return value
        if _is_secret(type(value)):
            self.values.update(_leaves(self._plain(value.get_secret_value())))
            return MASK
        if (fields := _fields_in(value)) is not None:
            return self._plain_fields(fields)
        if isinstance(value, (list, tuple, set, frozenset, deque)):
            return [self._plain(each) for each in value]
        try:
            return msgspec.to_builtins(value, str_keys=True, enc_hook=encode_hook)
        except UNENCODABLE:
            return f"<{type(value).__name__}>"

    def _plain_fields(self, fields: Mapping[Any, object]) -> dict[str, object]:
        plain = {str(self._plain(name)): self._plain(each) for name, each in fields.items()}
        for name in filter(is_secret_name, plain):
            self.values.update(each for each in _leaves(plain[name]) if isinstance(each, str))
        return plain


def masked(plain: object, secrets: Secrets) -> object:
    """Return plain data without `secrets`, the values of names such as `password`, and passwords in URLs."""
    return mask_secrets(_without(plain, secrets))


def refuse_mask(text: str) -> None:
    """Raise `InvalidArgument` if an operator's input was copied from a masked value."""
    if MASK in text:
        raise InvalidArgument(
            f"the value contains {MASK}, which would replace a secret that is hidden from display",
            hint="write the real value there",
        )


def _without(plain: object, secrets: Secrets) -> object:
    if isinstance(plain, Mapping):
        return {
            _without(name, secrets): MASK if name in secrets.fields else _without(each, secrets)
            for name, each in plain.items()
            if name != UNSET_KEY
        }
    if isinstance(plain, (list, tuple)):
        return [_without(each, secrets) for each in plain]
    if not isinstance(plain, bool) and plain in secrets.values:
        return MASK
    if isinstance(plain, float) and not math.isfinite(plain):
        return repr(plain)  # JSON would turn it into null.
    if isinstance(plain, str) and len(plain) > _MIN_INSIDE_TEXT:
        return _text_without(plain, secrets)
    return plain


def _text_without(text: str, secrets: Secrets) -> str:
    found = [each for each in secrets.values if type(each) is str and each in text]
    for secret in sorted(found, key=len, reverse=True):  # One may contain another.
        if len(secret) >= _MIN_INSIDE_TEXT:
            text = text.replace(secret, MASK)
    return _URL_PASSWORD.sub(rf"\1{MASK}@", text)


def _fields_in(value: Any) -> Mapping[Any, object] | None:
    """Return the items of a mapping, or the fields of an object, even if they are stored without names."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if is_model(type(value)):
        return dict(value)
    if dataclasses.is_dataclass(type(value)):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    return None


def _is_secret(cls: object) -> bool:
    return hasattr(cls, "get_secret_value")


def holds_secret(info: msgspec.inspect.Type) -> bool:
    """Return whether a type is, or contains, one such as `SecretStr`."""
    return any(_is_secret(getattr(part, "cls", None)) for part in parts(info))


def _leaves(plain: object) -> Iterator[object]:
    if isinstance(plain, Mapping):
        plain = list(plain.values())
    if isinstance(plain, (list, tuple)):
        for each in plain:
            yield from _leaves(each)
    elif plain and plain is not True:
        yield plain
