"""The app's values in queries and actions. They are sent as JSON strings, so browsers round no numbers."""

import json
import math
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from coterie._core.codec import UNENCODABLE, Codec, as_plain_data
from coterie._core.errors import CoterieError, InvalidArgument
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.deadlines import without_deadline
from coterie._core.ports.store import Entry
from coterie._core.telemetry.logs import redact
from coterie._core.telemetry.secrets import Secrets

from .masking import masked
from .registry import Cli

Limit = Annotated[int, msgspec.Meta(ge=1, le=500)]
"""How many rows the console may ask for."""
CliLimit = Annotated[Limit, Cli(most=math.inf, help="Show at most this many.")]
"""`Limit` as a command-line option, where it has no upper bound."""
Json = Annotated[str, Cli(json=True)]
_MAX_SHOWN = 16 * 1024


class InvalidField(InvalidArgument):
    """An action has refused its argument `field`. A form shows `reason` there, in place of the message."""

    def __init__(self, message: str, *, hint: str | None = None, field: str, reason: str) -> None:
        super().__init__(message, hint=hint)
        self.field = field
        self.reason = reason


class Undecodable(msgspec.Struct, frozen=True):
    """A stored value that this version of the app cannot decode."""

    reason: str
    raw: str | None
    """What is stored, as JSON without its secrets. None if it is too large to show."""


def json_of(codec: Codec[Any], value: object) -> str:
    """Return a value as JSON for display, without its secrets."""
    secrets = Secrets()
    plain = secrets.collect(value)
    with suppress(*UNENCODABLE):  # This is the form that `maps put` reads. JSON cannot express every value.
        plain = json.loads(codec.encode_json(value))
    return masked_json(plain, secrets)


def masked_json(plain: object, secrets: Secrets) -> str:
    """Return plain data as JSON for display."""
    return msgspec.json.encode(masked(plain, secrets)).decode()


def plain_stored(encoded: bytes, codec: object, secrets: Secrets) -> object:
    """Return a stored value as plain data, and collect its secrets. `codec` is None if it is not known."""
    secrets.collect_stored(codec, encoded)
    return secrets.collect(as_plain_data(encoded))


def undecodable(runtime: Runtime, codec: Codec[Any], stored: bytes, error: CoterieError) -> Undecodable:
    """Describe a value that `codec` has failed to decode with `error`."""
    with suppress(CoterieError):
        stored = runtime.app._payload_hook.decode(stored)
    secrets = Secrets()
    secrets.collect_fields(codec)
    plain = secrets.collect(_without_type(stored))
    reason = str(masked(redact(error.message), secrets))
    return Undecodable(reason, shown(runtime, masked_json(plain, secrets)))


def undecodable_entry(runtime: Runtime, codec: Codec[Any], entry: Entry, error: CoterieError) -> Undecodable:
    """Like `undecodable`, for the entry of a map."""
    return undecodable(runtime, codec, without_deadline(entry.value), error)


def _without_type(stored: bytes) -> object:
    for decode in (as_plain_data, msgspec.json.decode):
        with suppress(ValueError, TypeError, RecursionError, msgspec.DecodeError):
            return decode(stored)
    return redact(repr(stored))


def shown(runtime: Runtime, text: str) -> str | None:
    """Return `text`, or None if this runs on a node and `text` exceeds 16 KiB. Commands show everything."""
    return None if runtime.node and len(text) > _MAX_SHOWN else text
