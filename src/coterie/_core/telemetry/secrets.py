"""Finds the secrets in the app's values, so that displays and errors can mask them.

A secret is known by its name, such as `password`, or by its declared type, such as pydantic's `SecretStr`.
Stored data has no types, and may lack names. So `Secrets` collects the secrets of typed values, which can
then be hidden wherever they appear, even if the code has unwrapped them and passed them on.
"""

import dataclasses
import re
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote, unquote
from weakref import WeakValueDictionary

import msgspec

from ..codec import UNENCODABLE, Codec, encode_hook, fields_of, parts
from ..codec.descriptions import is_model
from ..errors import CoterieError

MASK = "(secret)"
MIN_SECRET = 6
"""Shorter secrets are not masked inside text: they occur there by chance, so masking would reveal them."""
CONCEALED = "_coterie_concealed"
_SECRET_NAME = re.compile(
    r"pass(word|wd|phrase)|(secret|token|cookie|authorization|credentials?|(api|access|private|secret).?key)$",
    re.IGNORECASE,
)
_URL_PASSWORD = re.compile(r"://[^/:@\s]*+:([^/@\s]++)@")


def is_secret_name(name: object) -> bool:
    """Return whether a key or a field has a name such as `password` or `reset_token`."""
    return _SECRET_NAME.search(str(name)) is not None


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
        if type(value) is str and "://" in value:
            self.values.update(
                form for each in _URL_PASSWORD.findall(value) for form in (each, unquote(each))
            )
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
        raw = (each for name, each in fields.items() if isinstance(each, bytes) and is_secret_name(name))
        self.values.update(form for each in raw for form in (each.decode(errors="replace"), repr(each)[2:-1]))
        for name in filter(is_secret_name, plain):
            self.values.update(each for each in _leaves(plain[name]) if isinstance(each, str))
        return plain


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


class _Quoted:
    """Secrets that end alike, and that an error may quote. It lives for as long as such an error does."""

    def __init__(self) -> None:
        self.secrets: set[str] = set()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return _Quoted, ()  # A pickled error takes no secrets along.


_quoted: WeakValueDictionary[str, _Quoted] = WeakValueDictionary()
"""By their last characters, so that masking takes no longer while thousands of attempts are failing."""
_quoted_lock = threading.RLock()


def conceal_inputs(error: BaseException, *inputs: Callable[[], object]) -> None:
    """Mask the secrets in `error` and in the inputs of the code that raised it, for as long as it lives."""
    secrets = Secrets()
    states: list[Callable[[], object]] = [partial(_state_of, each) for each in errors_behind(error)]
    for read in (*inputs, *states):
        with suppress(Exception):  # The inputs may be what is wrong.
            secrets.collect(read())
    texts = (each for each in secrets.values if isinstance(each, str) and len(each) >= MIN_SECRET)
    for form in {form for text in texts for form in forms_of(text)}:
        with _quoted_lock:
            quoted = _quoted.setdefault(form[-MIN_SECRET:], _Quoted())
            quoted.secrets.add(form)
        vars(error).setdefault(CONCEALED, []).append(quoted)


def errors_behind(*errors: BaseException | None) -> Iterator[BaseException]:
    """Yield these errors, and all that their tracebacks would show."""
    pending = list(errors)
    seen = set()
    while pending:
        error = pending.pop()
        if error is not None and id(error) not in seen:
            seen.add(id(error))
            yield error
            pending += [error.__cause__, error.__context__]
            if isinstance(error, BaseExceptionGroup):
                pending += error.exceptions


def _state_of(error: BaseException) -> dict[str, object]:
    """Return the attributes of an error, including those in slots."""
    slots = (name for cls in type(error).__mro__ for name in vars(cls).get("__slots__", ()))
    return {name: getattr(error, name, None) for name in (*vars(error), *slots) if name != CONCEALED}


def forms_of(secret: str) -> set[str]:
    """Return the ways in which an error may quote a secret."""
    return {secret, repr(secret)[1:-1], quote(secret, safe="", errors="replace")}


def without_inputs(text: str) -> str:
    """Mask the secrets that `conceal_inputs` has found."""
    if not _quoted:
        return text
    endings = {text[at : at + MIN_SECRET] for at in range(len(text))}
    with _quoted_lock:
        found = [secret for each in map(_quoted.get, endings) if each for secret in each.secrets]
    for secret in sorted(found, key=len, reverse=True):  # One may contain another.
        text = text.replace(secret, MASK)
    return text
