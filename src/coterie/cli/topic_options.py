"""What the commands of `coterie topics` have in common."""

from __future__ import annotations

import sys

import click

from ..errors import InvalidArgument
from .options import F

__all__ = ["confirm", "topic_name"]


def topic_name(function: F) -> F:
    """Add the argument TOPIC."""
    return click.argument("name", metavar="TOPIC")(function)


def confirm(consequence: str, *, json_: bool) -> None:
    """Return if a person accepts `consequence`. A script gets an error that names it."""
    if json_ or not sys.stdin.isatty():
        raise InvalidArgument(f"this needs confirmation: {consequence}", hint="add --yes")
    click.confirm(f"{consequence[0].upper()}{consequence[1:]}. Continue?", abort=True)
