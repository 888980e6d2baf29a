"""Finds a command's TARGET: either its first argument, or a setting in a file in the current folder."""

import sys
import tomllib
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

import click

from coterie._core.errors import InvalidArgument, InvalidConfiguration, most_similar
from coterie._core.kernel.settings.config import CONFIG_FILE
from coterie._core.ranges import check_known


def named_program() -> str | None:
    """Return the `program` setting from coterie.toml, or else from [tool.coterie] in pyproject.toml.

    Parent folders are not searched, because the settings and the data also come from the current folder.
    """
    file = CONFIG_FILE
    table = _read(CONFIG_FILE)
    if "program" not in table:
        file = "pyproject.toml"
        table = _read("pyproject.toml", "tool", "coterie")
        for key in table:
            check_known(key, ["program", "races"], f"[tool.coterie] in {file} has an unknown key {key!r}")
    program = table.get("program")
    if program is None or (isinstance(program, str) and program and not program.startswith("-")):
        return program
    raise InvalidConfiguration(f"{file}: invalid program {program!r}", hint='program = "shop.py"')


def _read(file: str, *tables: str) -> dict[str, object]:
    try:
        found = tomllib.loads(Path(file).read_text("utf-8-sig"))
    except FileNotFoundError:
        return {}
    except UnicodeDecodeError as error:
        raise InvalidConfiguration(
            f"{file} cannot be read: it is not UTF-8", hint="save it as UTF-8"
        ) from error
    except (OSError, ValueError) as error:
        raise InvalidConfiguration(f"{file} cannot be read: {error}") from error
    for name in tables:
        found = found.get(name, {})
        if not isinstance(found, dict):
            raise InvalidConfiguration(f"{file}: {name} must be a table, got {found!r}")
    return found


def is_target(word: str) -> bool:
    """Return whether `word` could name a program. Nothing is imported."""
    if is_surely_target(word):
        return True
    module, _, attribute = word.partition(":")
    top, *below = module.split(".")
    attribute = attribute.replace("-", "_") or "app"  # The name of an app may have hyphens.
    if not all(each.isidentifier() for each in (top, *below, *attribute.split("."))):
        return False  # Such as `redis://host`, or `shop.orders=debug`.
    if PathFinder.find_spec(top, [str(Path.cwd())]):
        return True
    return top not in {"__main__", *sys.stdlib_module_names} and bool(find_spec(top))


def is_surely_target(word: str) -> bool:
    """Return whether `word` can only be the name of a program."""
    return word.partition(":")[0].endswith(".py") or word.endswith(":app")


def omitted_target(context: click.Context, arguments: list[click.Argument], words: list[str]) -> str | None:
    """Return the configured program if `words`, the values given for a command's `arguments`, omit TARGET.

    Raises `InvalidArgument` if the first word is ambiguous: it could be a program or another argument.
    """
    target, *others = arguments
    too_many = len(words) > len(others) and all(each.nargs == 1 for each in others)
    too_few = len(words) <= sum(each.required for each in others)
    first = words[0] if words else ""
    if too_many or is_surely_target(first):
        return None
    program = named_program()
    if not is_target(first):
        if program is None and too_few:
            _explain_misplaced_program()
            raise click.MissingParameter(ctx=context, param=target)
        return program
    # The word is probably another argument: a map may have the same name as a module.
    if too_few and ":" not in first:
        return program
    if program is None or first in {program, program.removesuffix(".py").removesuffix(":app")}:
        return None
    if ":" in first and not too_few:
        return None
    raise InvalidArgument(
        f"{first!r} could be a module, so it is not clear which program you mean",
        hint=f"name the program first, as FILE.py or MODULE:app: {context.command_path} {program} ...",
    )


def _explain_misplaced_program() -> None:
    """Raise `InvalidConfiguration` if `program` in coterie.toml is misspelled or inside a table."""
    for key, value in _read(CONFIG_FILE).items():
        if isinstance(value, dict) and "program" in value:
            raise InvalidConfiguration(
                f"{CONFIG_FILE} has program under [{key}]", hint="move it above all tables"
            )
        if most_similar(key, ["program"]):
            check_known(key, ["program"], f"{CONFIG_FILE} has an unknown key {key!r} above all tables")
