"""The app's values in queries and actions. They are sent as JSON strings, so browsers round no numbers."""

import json
import math
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from coterie._core.codec import UNENCODABLE, Codec
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry.secrets import Secrets

from .masking import masked
from .registry import Cli

Limit = Annotated[int, msgspec.Meta(ge=1, le=500)]
"""How many rows the console may ask for."""
CliLimit = Annotated[Limit, Cli(most=math.inf, help="Show at most this many.")]
"""`Limit` as a command-line option, where it has no upper bound."""
Json = Annotated[str, Cli(json=True)]
_MAX_SHOWN = 16 * 1024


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
    return secrets.collect(msgspec.msgpack.decode(encoded))


def shown(runtime: Runtime, text: str) -> str | None:
    """Return `text`, or None if this runs on a node and `text` exceeds 16 KiB. Commands show everything."""
    return None if runtime.node and len(text) > _MAX_SHOWN else text
