"""`counters:booked` with journals that neither find records nor mind them: each run does all steps."""

from counters import booked as app
from safeguards import switch_off

__all__ = ["app"]

switch_off("journal")
