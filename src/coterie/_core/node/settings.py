"""Finds the value of each setting, and remembers where it came from.

The order of precedence is command line, environment, `coterie.toml`, default. `coterie config`
prints the outcome.
"""

import dataclasses
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, get_type_hints
from urllib.parse import quote

import msgspec

from ..errors import InvalidConfiguration
from ..kernel.secrets import read_secret
from ..kernel.settings.config import (
    CONFIG_FILE,
    FILE_URL,
    OPTIONS,
    NodeConfig,
    Option,
    Settings,
    app_variable,
    check_lines,
    options_of,
)
from ..ports.logins import LOGIN_SOURCES, login_of_url
from ..ranges import check_known
from ..system.paths import meant_path
from .cells import refuse_forgotten_cell
from .default_engine import with_default_engine
from .extensions import Extensible, Extension
from .home import database_in, home_of_program

_log = logging.getLogger("coterie")

_APPS = "apps"
"""The table of coterie.toml that has a table for each app with an engine of its own."""


class Setting(msgspec.Struct, frozen=True):
    """A setting's value and where it came from."""

    option: Option
    value: Any
    source: str


def settings_of(extensions: Iterable[type[Extension]]) -> list[type[Settings]]:
    """Return the settings classes of `extensions`, without duplicates."""
    return list(dict.fromkeys(each.settings for each in extensions if each.settings is not None))


def all_options(extensions: Iterable[type[Extension]] = ()) -> dict[str, Option]:
    """Return the node's own options, and then those of `extensions`, by name."""
    options = dict(OPTIONS)
    for kind in settings_of(extensions):
        taken = options.keys() & {each.name for each in dataclasses.fields(kind)}
        if taken:
            raise InvalidConfiguration(
                f"the setting {min(taken)} of {kind.__name__} is already defined elsewhere"
            )
        options |= options_of(kind)
    return options


def configured(app: Extensible, config: NodeConfig) -> NodeConfig:
    """Return `config`, adjusted by each of the app's extensions, and with the app's default engine.

    Raises `InvalidConfiguration` if `config` has settings of an extension that the app does not use.
    """
    for each in config.extensions:
        if type(each) not in settings_of(app._extensions) and each != type(each)():
            raise InvalidConfiguration(
                f"the app {app.name!r} does not use the extension of the settings [{each.table}]",
                hint="remove them, or add the extension with app.use(...)",
            )
    for extension in app._extensions:
        config = extension.configure(app, config)
    return with_default_engine(app, config)


def resolve(
    command_line: Mapping[str, object],
    environ: Mapping[str, str],
    directory: Path | None = None,
    *,
    app: Extensible | None = None,
    extensions: Sequence[type[Extension]] = (),
    strict: bool = True,
) -> tuple[NodeConfig, list[Setting]]:
    """Return the configuration of `app`, or else one with the settings of `extensions`, and their sources.

    `command_line` has the options by name; None means that an option was not given. Raises
    `InvalidConfiguration`, naming the source, for unknown keys and invalid values. With `strict=False`,
    unknown tables are ignored, for a caller that does not know the app's extensions.

    Without a `directory`, the file is in the current folder, or else in that of the program: see `home.py`.
    """
    if app is not None:
        extensions = app._extensions
    read = partial(_resolve_in, command_line, environ, app=app, extensions=extensions, strict=strict)
    names_data = command_line.get("data") is not None or OPTIONS["data"].environment in environ
    if app is None or directory is not None or names_data or Path(CONFIG_FILE).exists():
        return read(directory or Path())
    home = home_of_program(app)
    if home is None:
        return read(Path())
    if not database_in(Path(), app.name).exists():
        return read(home, is_elsewhere=True)
    config, settings = read(Path())
    if not (config.store or configured(app, config).engine):
        _refuse_two_engines(app, read(home, is_elsewhere=True)[0], home)
    return config, settings


def _refuse_two_engines(app: Extensible, at_home: NodeConfig, home: Path) -> None:
    """Raise `InvalidConfiguration` if the program's folder has another engine than the current folder."""
    here = database_in(Path(), app.name)
    there = Path(at_home.data, f"{app.name}.db")
    if at_home.engine or at_home.store:
        other = f"the one in {home / CONFIG_FILE}"
    elif there.exists() and not there.samefile(here):
        other = str(there)
    else:
        return
    raise InvalidConfiguration(
        f"the app {app.name!r} must have one engine, but has two: {here} in the current folder, and {other} "
        "beside the program. Nothing was changed",
        hint=f"to use the first, set COTERIE_DATA={here.parent}; once its runs have ended, delete it",
    )


def _resolve_in(
    command_line: Mapping[str, object],
    environ: Mapping[str, str],
    directory: Path,
    *,
    app: Extensible | None,
    extensions: Sequence[type[Extension]],
    strict: bool,
    is_elsewhere: bool = False,
) -> tuple[NodeConfig, list[Setting]]:
    """Do the work of `resolve`. If `directory` `is_elsewhere`, its relative paths begin there."""
    path = directory / CONFIG_FILE
    if is_elsewhere:
        environ = _with_absolute_files(environ)
    options = all_options(extensions)
    for name, value in command_line.items():
        if value is not None and name not in options:
            raise InvalidConfiguration(
                f"--{name.replace('_', '-')} belongs to an extension that the app does not use"
            )
    file = read_file(path, extensions, strict=strict)
    settings = {name: _find(option, command_line, environ, file, path) for name, option in options.items()}
    if app is not None:
        engine_of = partial(_own_engine, command_line, environ, file, path)
        own = engine_of(app.name)
        if own.value:
            settings["engine"] = own
        else:
            refuse_forgotten_cell(app, lambda name: bool(engine_of(name).value))
    if is_elsewhere:
        settings = {name: _anchored(setting, directory) for name, setting in settings.items()}
    try:
        added = tuple(_build(kind, settings, file, path) for kind in settings_of(extensions))
        for name, value in (pair for each in added for pair in each.node_defaults().items()):
            if settings[name].source == "default":
                settings[name] = Setting(OPTIONS[name], value, "default")
        values = {name: settings[name].value for name in OPTIONS}
        config = NodeConfig(**values, gateway=_table(file, "gateway", path), extensions=added)
    except InvalidConfiguration as error:
        raise _with_sources(error, settings) from error
    return config, list(settings.values())


def _own_engine(
    command_line: Mapping[str, object],
    environ: Mapping[str, str],
    file: Mapping[str, object],
    path: Path,
    app: str,
) -> Setting:
    """Return the setting for the engine of one app. Its value is empty if the general one applies."""
    table = _table(_table(file, _APPS, path), app, path)
    return _find(OPTIONS["engine"], command_line, environ, table, path, prefix=app_variable(app, ""))


def _with_absolute_files(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Return variables in which those such as `COTERIE_ENGINE_FILE` still begin in the current folder."""
    names = [name for name in environ if name.startswith("COTERIE_") and name.endswith("_FILE")]
    files = {name: str(Path(meant_path(environ[name])).absolute()) for name in names if environ[name]}
    return {**environ, **files}


def _anchored(setting: Setting, home: Path) -> Setting:
    """Return a setting of the folder `home` with the path that it would mean in that folder."""
    value = setting.value
    if not value or setting.source.startswith(("command line", "environment")):
        return setting
    if setting.option.metavar in {"DIR", "FILE"} and not value.startswith("~"):
        value = str(home / value)
    elif setting.option.url and value.startswith(FILE_URL):
        file = value.removeprefix(FILE_URL)
        if not file.startswith(("/", "~")):
            value = f"{FILE_URL}{quote(str(home))}/{file}"
    return Setting(setting.option, value, setting.source)


def _find(
    option: Option,
    command_line: Mapping[str, object],
    environ: Mapping[str, str],
    file: Mapping[str, object],
    path: Path,
    *,
    prefix: str = "COTERIE_",
) -> Setting:
    variable = prefix + option.name.upper()
    if command_line.get(option.name) is not None:
        value = command_line[option.name]
        source = f"command line ({option.flag})"
    elif secret_file := _secret_file(option, environ, file, path, prefix):
        value = _read_setting(option, secret_file)
        source = f"the file {secret_file}"
    elif variable in environ:
        value = environ[variable]
        source = f"environment ({variable})"
    elif option.name in file:
        value = file[option.name]
        source = str(path)
    else:
        value = option.default
        source = "default"
    return Setting(option, _parsed(option, value, source), source)


def _build(
    kind: type[Settings], settings: Mapping[str, Setting], file: Mapping[str, object], path: Path
) -> Settings:
    """Return the settings of an extension. Fields without an option come from the file alone."""
    values = {name: settings[name].value for name in options_of(kind)}
    for each in dataclasses.fields(kind):
        if each.name not in values and each.name in file:
            try:
                values[each.name] = msgspec.convert(file[each.name], get_type_hints(kind)[each.name])
            except msgspec.ValidationError as error:
                raise InvalidConfiguration(f"{path}: [{kind.table}] {each.name}: {error}") from None
    return kind(**values)


def _with_sources(error: InvalidConfiguration, settings: Mapping[str, Setting]) -> InvalidConfiguration:
    """Return a copy of `error` that also gives the source of each setting named in its message."""
    words = re.findall(r"\w+", error.message)
    given = {name: each.source for name, each in settings.items() if each.source != "default"}
    sources = "; ".join(f"{name} from {source}" for name, source in given.items() if name in words)
    return InvalidConfiguration(f"{error.message} [{sources}]" if sources else error.message, hint=error.hint)


def _secret_file(
    option: Option, environ: Mapping[str, str], file: Mapping[str, object], path: Path, prefix: str
) -> Path | None:
    """Return the path of the file that holds a setting's value, or None if no such file is configured."""
    if not option.file_key:
        return None
    keys = (option.name, option.file_key)
    given: dict[str, object] = {
        key: environ[variable] for key in keys if (variable := prefix + key.upper()) in environ
    }
    given = given or {key: file[key] for key in keys if key in file}
    if len(given) > 1:
        raise InvalidConfiguration(f"{' and '.join(given)} are both set", hint="keep one")
    if option.file_key not in given:
        return None
    source = given[option.file_key]
    if type(source) is not str or not source:
        raise InvalidConfiguration(f"{option.file_key} must be text, and not empty")
    return (path.parent / meant_path(source)).absolute()


def _read_setting(option: Option, file: Path) -> str:
    """Return all lines of a key or a token, or the first line of a URL."""
    lines = read_secret(option.name, file=file)
    if option.url:
        LOGIN_SOURCES[lines[0]] = partial(_current_login, option, file)
        return lines[0]
    check_lines(f"{option.name} from the file {file}", lines)
    return "\n".join(lines)


def _current_login(option: Option, file: Path) -> dict[str, str]:
    try:
        return login_of_url(read_secret(option.name, file=file)[0])
    except InvalidConfiguration:  # The file is being replaced, or was removed after the start.
        return {}


def _parsed(option: Option, value: object, source: str) -> object:
    """Convert a value to its setting's type, if possible. `NodeConfig` validates the numbers."""
    if isinstance(value, str) or (option.values.kind is float and type(value) is int):
        return option.values.parse(option.name, str(value))
    if option.values.kind is str:
        given = f"a value of type {type(value).__name__}" if option.secret or option.url else repr(value)
        raise InvalidConfiguration(f"{option.name} must be text, got {given} [{source}]")
    return value


def _table(file: Mapping[str, object], name: str, path: Path) -> Mapping[str, object]:
    table = file.get(name, {})
    if not isinstance(table, Mapping):
        raise InvalidConfiguration(f"{path}: {name} must be a table, got {table!r}", hint=f"[{name}]")
    return table


def read_file(
    path: Path, extensions: Sequence[type[Extension]] = (), *, strict: bool = True
) -> Mapping[str, object]:
    """Read `coterie.toml` into a flat mapping. The gateway's remaining keys stay under `"gateway"`."""
    try:
        content: dict[str, object] = msgspec.toml.decode(path.read_text("utf-8-sig"))
    except FileNotFoundError:
        return {}
    except UnicodeDecodeError as error:
        raise InvalidConfiguration(
            f"{path} cannot be read: it is not UTF-8", hint="save it as UTF-8"
        ) from error
    except (OSError, msgspec.DecodeError) as error:
        raise InvalidConfiguration(f"{path} cannot be read: {error}") from error
    places = _tables_by_key(extensions)
    tables = tuple(dict.fromkeys(filter(None, places.values())))
    for key, value in content.items():
        if key in tables or key == _APPS:
            continue
        if key in places or not isinstance(value, dict):
            _check_key_table(key, "", places, tables, path)
        elif strict:
            problem = (
                f"{path} has an unknown table [{key}], or that of an extension which the app does not use"
            )
            check_known(key, tables, problem)
    _check_tables_of_apps(_table(content, _APPS, path), path)
    given = {name: dict(_table(content, name, path)) for name in tables}
    found = {key: value for key, value in content.items() if key not in tables}
    for name, table in given.items():
        for key in list(table):
            if key in places or name != "gateway":  # The gateway checks its other keys when it starts.
                _check_key_table(key, name, places, (), path)
                found[key] = table.pop(key)
    return found | {"gateway": given["gateway"]}


def apps_in_file(extensions: Sequence[type[Extension]]) -> list[str]:
    """Return the names of the apps that have a table in `coterie.toml`."""
    path = Path(CONFIG_FILE)
    return list(_table(read_file(path, extensions), _APPS, path))


def _check_tables_of_apps(apps: Mapping[str, object], path: Path) -> None:
    engine = OPTIONS["engine"]
    for app in apps:
        for key in _table(apps, app, path):
            problem = f"{path} has an unknown key {key!r} under [{_APPS}.{app}]"
            check_known(key, (engine.name, engine.file_key), problem)


def _tables_by_key(extensions: Sequence[type[Extension]]) -> dict[str, str]:
    """Map each valid key of `coterie.toml`, including `program`, to the table that it belongs in."""
    places = {"program": ""}
    for option in all_options(extensions).values():
        places |= dict.fromkeys(filter(None, (option.name, option.file_key)), option.table)
    for kind in settings_of(extensions):
        places |= {each.name: kind.table for each in dataclasses.fields(kind)}
    return places


def _check_key_table(
    key: str, table: str, places: Mapping[str, str], others: tuple[str, ...], path: Path
) -> None:
    """Raise `InvalidConfiguration` unless `key` is a setting of `table`. The error may suggest `others`."""
    where = f"under [{table}]" if table else "above all tables"
    check_known(key, (*others, *places), f"{path} has an unknown key {key!r} {where}")
    if (home := places.get(key, table)) != table:
        place = f"under [{home}]" if home else "above all tables"
        raise InvalidConfiguration(f"{path} has {key} {where}", hint=f"move it {place}")
