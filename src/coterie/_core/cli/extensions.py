"""Finds the extensions whose commands and options a command line may use.

They are those of the program. If the command line does not plainly name one, as in `coterie NAME --help`,
the entry points of the group `coterie.extensions` stand in for it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from functools import partial
from importlib.metadata import EntryPoint, entry_points
from typing import Any

import click

from ..errors import CoterieError, InvalidConfiguration
from ..gateway.extension import Extension
from ..node.app import App
from ..node.target import load_app
from .program import program_error
from .target import is_surely_target, named_program

__all__ = ["WORDS", "installed_commands", "installed_extensions", "load_program", "program_extensions"]

WORDS = "coterie.words"
"""Where the root command keeps the whole command line in `ctx.meta`."""
_LOADED = "coterie.loaded"


def load_program(target: str) -> App:
    """Return the app that `target` names. A command line imports it only once, even if that fails.

    Raises `InvalidConfiguration` for a wrong target, and `ProgramError` if the program fails to load.
    """
    context = click.get_current_context(silent=True)
    failures: dict[str, CoterieError] = context.meta.setdefault(_LOADED, {}) if context else {}
    if target in failures:
        raise failures.pop(target)
    where = target.partition(":")[0]
    try:
        return load_app(target)
    except CoterieError:
        raise
    except SystemExit as error:
        raise InvalidConfiguration(
            f"{where} ended itself while it was loaded: sys.exit({error.code!r})",
            hint='keep what runs it under: if __name__ == "__main__":',
        ) from error
    except Exception as error:
        told = program_error(error, f"{where} cannot be loaded", loading=True)
        if told is None:
            raise
        raise told from error


def program_extensions(context: click.Context) -> tuple[type[Extension], ...] | None:
    """Return the extensions of the program that the command line is about, or None if that is not known."""
    words: list[str] = context.meta.get(WORDS, [])
    target = ""
    try:
        target = context.obj or next(filter(is_surely_target, words), None) or named_program() or ""
        # With --reload, the program may be broken for now, and only the nodes may import it.
        return load_program(target).extensions if target and "--reload" not in words else None
    except CoterieError as error:  # The command reports it, if it needs the program.
        context.meta.setdefault(_LOADED, {})[target] = error
        return None


@functools.cache
def installed_extensions() -> tuple[type[Extension], ...]:
    """Return the extensions that the installed packages offer."""
    return tuple(each for point in entry_points(group="coterie.extensions") if (each := _load(point)))


def installed_commands() -> dict[str, Callable[[], click.Command | None]]:
    """Return what loads each command that a package adds for all programs, by its words."""
    return {point.name: partial(_load, point) for point in entry_points(group="coterie.commands")}


def _load(point: EntryPoint) -> Any:
    """Return what an entry point names, or None if its package or one that it needs was removed."""
    try:
        return point.load()
    except ModuleNotFoundError:
        return None
