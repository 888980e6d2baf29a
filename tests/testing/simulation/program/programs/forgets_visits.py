"""`counters:toured` with journals that forget: whoever goes on with a run does all of its steps again."""

from counters import toured as app
from safeguards import switch_off

__all__ = ["app"]

switch_off("journal")
