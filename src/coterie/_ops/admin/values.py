"""The app's values in queries and actions. They are sent as JSON strings, so browsers round no numbers."""

from __future__ import annotations

import json
import math
from typing import Annotated, Any

import msgspec

from coterie._core.codec import UNENCODABLE, Codec
from coterie._core.kernel.runtime import Runtime

from .registry import Cli

__all__ = ["CliLimit", "Json", "Limit", "json_of", "shown"]


Limit = Annotated[int, msgspec.Meta(ge=1, le=500)]
"""How many rows the console may ask for."""
CliLimit = Annotated[Limit, Cli(most=math.inf, help="Show at most this many.")]
"""`Limit` as a command-line option, where it has no upper bound."""
Json = Annotated[str, Cli(json=True)]
_MAX_SHOWN = 16 * 1024


def json_of(codec: Codec[Any], value: object) -> str:
    """Return a value as JSON, or its `repr` as a JSON string if JSON cannot express it."""
    try:
        return codec.encode_json(value).decode()
    except UNENCODABLE:
        return json.dumps(repr(value))


def shown(runtime: Runtime, text: str) -> str | None:
    """Return `text`, or None if this runs on a node and `text` exceeds 16 KiB. Commands show everything."""
    return None if runtime.node and len(text) > _MAX_SHOWN else text
