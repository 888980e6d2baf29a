"""`coterie config`: the settings of a node, and the configuration that all nodes share."""

from __future__ import annotations

import os
from types import SimpleNamespace

from ..errors import most_similar
from ..gateway.admin.config import Config, configs, masked
from ..kernel.secrets import Secret
from ..kernel.settings.config import CONFIG_FILE
from ..node import App
from ..node.settings import KEYS
from .generator import Program, command, view
from .options import SOURCE_VARIABLE, as_json, name_option, node_options
from .output import note, pick, print_json, print_rows, print_table

__all__ = ["history", "list_settings", "note_unknown_variables"]


@command("config list", (name_option, node_options, as_json))
def list_settings(program: Program) -> None:
    """Show each setting of a node of TARGET and where it came from.

    First the command line counts, then the environment, then coterie.toml, then the default.

    Examples:
        coterie config examples/shop.py --json
        COTERIE_LEASE_S=5 coterie config shop:app
    """
    app, config, rows = program.app, program.config, []
    for setting in program.settings:
        option, value = setting.option, setting.value
        if option.name == "engine" and not value:
            value = config.engine_url(app.name)
        rows.append((option.name, masked(option, value), setting.source, option.environment))
    rows += [(f"gateway.{name}", value, CONFIG_FILE, "") for name, value in sorted(config.gateway.items())]
    if program.json:
        print_json({name: {"value": value, "source": source} for name, value, source, _ in rows})
    else:
        columns = ("setting", "value", "from", "environment variable")
        print_table(
            columns, [(name, "" if value is None else str(value), *rest) for name, value, *rest in rows]
        )
    note_unknown_variables(app)


def note_unknown_variables(app: App, *, only_misspelt: bool = False) -> None:
    """Warn about environment variables that look like settings and are none."""
    known = [SOURCE_VARIABLE, *(f"COTERIE_{key.upper()}" for key in KEYS)]
    known += [database.variable for database in app.databases.values()]
    known += [
        each.variable + end for each in app.declared(Secret).values() for end in ("", "_FILE", "_COMMAND")
    ]
    endings = [name.removeprefix("COTERIE_") for name in known]  # With the prefix, all would be similar.
    for name in sorted(os.environ):
        if name.startswith("COTERIE_") and name not in known and not name.startswith("COTERIE_LAB_"):
            if near := most_similar(name.removeprefix("COTERIE_"), endings):
                note(f"{name} is no setting; did you mean COTERIE_{near}?")
            elif not only_misspelt:
                note(f"{name} is no setting; it has no effect")


@view(configs)
def history(found: list[Config], _: SimpleNamespace) -> None:
    """Print a row for each version."""
    rows = []
    for each in found:
        for version in each.versions:
            users = [node for node, number in each.nodes.items() if number == version.number]
            when = {"version": version.number, "set": version.at if version.number else "default"}
            rows.append({"configuration": each.name, **when, **pick(version, "value note"), "used_by": users})
    print_rows(rows, "The app declares no shared configuration.")
