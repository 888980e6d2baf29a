"""`counters:keyed` on nodes that find no reply again: each call runs the method."""

from counters import keyed as app
from safeguards import switch_off

__all__ = ["app"]

switch_off("replies")
