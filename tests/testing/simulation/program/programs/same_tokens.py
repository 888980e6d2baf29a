"""`coordinated:locked` with leases that all have the token 1."""

from coordinated import locked as app
from safeguards import switch_off

__all__ = ["app"]

switch_off("locks: rising tokens")
