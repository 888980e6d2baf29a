"""`coterie config`: the settings of a node."""

import dataclasses

import msgspec

from coterie._core.kernel.settings.config import CONFIG_FILE, options_of
from coterie._core.node.default_engine import default_engine_source
from coterie._core.telemetry.logs import mask_secrets, redact

from ..admin.config import masked
from .generator import CliProgram, command
from .options import as_json, name_option, node_options, note_unknown_variables
from .output import print_json, print_table


@command("config list", (name_option, node_options, as_json))
def list_settings(program: CliProgram) -> None:
    """Show each setting of a node of TARGET and where it came from.

    The order of precedence is the command line, the environment, coterie.toml, and then the default.

    Examples:
        coterie config examples/shop.py --json
        COTERIE_LEASE_S=5 coterie config shop:app
    """
    app = program.app
    config = program.config
    rows = []
    for setting in program.settings:
        option = setting.option
        value = setting.value
        source = setting.source
        if option.name == "engine" and not value:
            value, source = default_engine_source(app, config)
        rows.append((option.name, masked(option, value), source, option.environment))
    rows += [(f"gateway.{name}", value, CONFIG_FILE, "") for name, value in sorted(config.gateway.items())]
    for part in config.extensions:  # Add the settings that can be given only in coterie.toml.
        names = [each.name for each in dataclasses.fields(part) if each.name not in options_of(type(part))]
        given = [name for name in names if getattr(part, name) != getattr(type(part)(), name)]
        rows += [
            (f"{part.table}.{name}", _masked_table(getattr(part, name)), CONFIG_FILE, "") for name in given
        ]
    if program.json:
        print_json({name: {"value": value, "source": source} for name, value, source, _ in rows})
    else:
        columns = ("setting", "value", "from", "environment variable")
        print_table(
            columns, [(name, "" if value is None else str(value), *rest) for name, value, *rest in rows]
        )
    note_unknown_variables(app)


def _masked_table(value: object) -> object:
    """Return a table of coterie.toml, or a value in it, as plain data without secrets."""
    if isinstance(value, msgspec.Struct):
        given = {name: each for name, each in msgspec.structs.asdict(value).items() if each != ""}
        value = mask_secrets(given)
    if isinstance(value, dict):
        return {name: _masked_table(each) for name, each in value.items()}
    return redact(value) if isinstance(value, str) else value
