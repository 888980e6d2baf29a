"""Refuses an option that would have no effect where it is given."""

from typing import NoReturn

from .errors import InvalidConfiguration


def refuse_option(option: str, where: str, *, hint: str) -> NoReturn:
    """Raise `InvalidConfiguration`. `where` follows "has no effect", as in `on the task send`."""
    raise InvalidConfiguration(f"{option} has no effect {where}", hint=hint)
