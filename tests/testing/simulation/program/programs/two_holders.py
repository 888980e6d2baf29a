"""`coordinated:locked` with queues in which the second holds as well."""

from coordinated import locked as app
from safeguards import switch_off

__all__ = ["app"]

switch_off("locks: one holder")
