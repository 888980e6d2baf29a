"""Finds the value of each setting, and remembers where it came from.

The order of precedence is command line, environment, `coterie.toml`, default. `coterie config`
prints the outcome.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from ..errors import InvalidConfiguration
from ..kernel.secrets import read_secret
from ..kernel.settings.config import CONFIG_FILE, OPTIONS, NodeConfig, Option, check_lines
from ..ports.ranges import check_known

__all__ = ["KEYS", "Setting", "read_file", "resolve"]

KEYS = {key: option.table for option in OPTIONS.values() for key in (option.name, option.file_key) if key}
"""What may be set in the file, with its table, and in capitals after `COTERIE_` in the environment."""

_PLACES = {**KEYS, "program": ""}
"""The file may also name the program, which is no setting of a node."""

_TABLES = ("gateway",)
"""Of the file only; what stands in them is checked when a node starts."""


class Setting(msgspec.Struct, frozen=True):
    """A setting's value and where it came from."""

    option: Option
    value: Any
    source: str


def resolve(
    command_line: Mapping[str, Any], environ: Mapping[str, str], directory: Path | None = None
) -> tuple[NodeConfig, list[Setting]]:
    """Return the configuration and each setting's source.

    `command_line` has the options that were given, by name; None stands for not given. Raises
    `InvalidConfiguration` for unknown keys and for values that cannot be right, naming the source.
    """
    path = (directory or Path()) / CONFIG_FILE
    file = read_file(path)
    settings: dict[str, Setting] = {}
    for name, option in OPTIONS.items():
        if command_line.get(name) is not None:
            value, source = command_line[name], f"command line ({option.flag})"
        elif secret_file := _secret_file(option, environ, file, path):
            value, source = _read_setting(option, secret_file), f"the file {secret_file}"
        elif option.environment in environ:
            value, source = environ[option.environment], f"environment ({option.environment})"
        elif name in file:
            value, source = file[name], str(path)
        else:
            value, source = option.default, "default"
        settings[name] = Setting(option, _parsed(option, value, source), source)
    if settings["edge"].value and settings["http"].source == "default":  # An edge opens no port unasked.
        settings["http"] = Setting(OPTIONS["http"], "off", "default")
    values = {name: setting.value for name, setting in settings.items()}
    values |= {name: _table(file, name, path) for name in _TABLES}
    try:
        return NodeConfig(**values), list(settings.values())
    except InvalidConfiguration as error:
        raise _with_sources(error, settings) from error


def _with_sources(error: InvalidConfiguration, settings: Mapping[str, Setting]) -> InvalidConfiguration:
    """Return the error with the source of each setting that it names."""
    words = re.findall(r"\w+", error.message)
    given = {name: each.source for name, each in settings.items() if each.source != "default"}
    sources = "; ".join(f"{name} from {source}" for name, source in given.items() if name in words)
    return InvalidConfiguration(f"{error.message} [{sources}]" if sources else error.message, hint=error.hint)


def _secret_file(
    option: Option, environ: Mapping[str, str], file: Mapping[str, Any], path: Path
) -> Path | None:
    """Return the file that holds a setting, if it comes from one."""
    if not option.file_key:
        return None
    keys = (option.name, option.file_key)
    given = {key: environ[variable] for key in keys if (variable := f"COTERIE_{key.upper()}") in environ}
    given = given or {key: file[key] for key in keys if key in file}
    if len(given) > 1:
        raise InvalidConfiguration(f"{' and '.join(given)} are both set", hint="keep one")
    if option.file_key not in given:
        return None
    if type(source := given[option.file_key]) is not str or not source:
        raise InvalidConfiguration(f"{option.file_key} must be text, and not empty")
    return (path.parent / source).absolute()


def _read_setting(option: Option, file: Path) -> str:
    """Return all lines of a key or a token, or the first line of a URL."""
    lines = read_secret(option.name, file=file)
    if option.url:
        return lines[0]
    check_lines(f"{option.name} from the file {file}", lines)
    return "\n".join(lines)


def _parsed(option: Option, value: object, source: str) -> object:
    """Return a value in the type of its setting, if it can be one. `NodeConfig` checks the numbers."""
    if isinstance(value, str) or (option.values.kind is float and type(value) is int):
        return option.values.parse(option.name, str(value))
    if option.values.kind is str:
        given = f"a value of type {type(value).__name__}" if option.secret or option.url else repr(value)
        raise InvalidConfiguration(f"{option.name} must be text, not {given} [{source}]")
    return value


def _table(file: Mapping[str, Any], name: str, path: Path) -> Mapping[str, Any]:
    table = file.get(name, {})
    if not isinstance(table, Mapping):
        raise InvalidConfiguration(f"{path}: {name} must be a table, not {table!r}", hint=f"[{name}]")
    return table


def read_file(path: Path) -> Mapping[str, Any]:
    """Return the settings by their keys, taken out of their tables, beside what remains of `_TABLES`."""
    try:
        content: dict[str, Any] = msgspec.toml.decode(path.read_bytes().removeprefix(codecs.BOM_UTF8))
    except FileNotFoundError:
        return {}
    except (OSError, UnicodeDecodeError, msgspec.DecodeError) as error:
        raise InvalidConfiguration(f"{path} cannot be read: {error}") from error
    tables = dict.fromkeys(filter(None, (*KEYS.values(), *_TABLES)))
    for key in content:
        _check_place(key, "", tuple(tables), path)
    for name in filter(None, dict.fromkeys(KEYS.values())):
        table = content[name] = dict(_table(content, name, path))
        for key in list(table):
            if key in _PLACES or name not in _TABLES:
                _check_place(key, name, (), path)
                content[key] = table.pop(key)
    return content


def _check_place(key: str, table: str, others: tuple[str, ...], path: Path) -> None:
    """Raise `InvalidConfiguration` unless `key` is a setting of `table`, or one of the `others`."""
    where = f"under [{table}]" if table else "above all tables"
    check_known(key, (*others, *_PLACES), f"{path} has an unknown key {key!r} {where}")
    if (home := _PLACES.get(key, table)) != table:
        place = f"under [{home}]" if home else "above all tables"
        raise InvalidConfiguration(f"{path} has {key} {where}", hint=f"move it {place}")
