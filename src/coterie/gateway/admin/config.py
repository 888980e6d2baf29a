"""Configuration: the settings of a node, and the versions of what `app.config` declares."""

from __future__ import annotations

import json
from typing import Annotated, Any

import msgspec

from ...kernel import Runtime
from ...kernel.settings.config import OPTIONS, Option
from ...ports import mask_url
from ...ports.codec import codec_for
from ...state.coordination.block import CONFIGS
from ...state.coordination.settings import Settings, SettingsVersion
from .registry import action, find, query
from .values import Json, json_of, schema_of

__all__ = ["Config", "configs", "masked", "settings"]


_Number = Annotated[int, msgspec.Meta(ge=0)]


class NodeSetting(msgspec.Struct, frozen=True):
    """A setting that a node was started with."""

    name: str
    value: str


class ConfigVersion(msgspec.Struct, frozen=True):
    """A version as JSON, with the node that set it, when (in seconds since 1970) and why."""

    number: int
    value: str
    node: str
    at: float
    note: str


class Config(msgspec.Struct, frozen=True):
    """A shared configuration."""

    name: str
    schema: dict[str, Any]
    versions: list[ConfigVersion]
    """The newest first. The last is version 0, the defaults."""
    nodes: dict[str, int]
    """The version that each node uses."""


def masked(option: Option, value: Any) -> Any:
    """Return the value of a setting without its secrets."""
    if option.secret and value:
        return "(secret)"
    return mask_url(value) if isinstance(value, str) else value


@query("config list")
async def settings(runtime: Runtime) -> list[NodeSetting]:
    """Return the settings of this node, without secrets."""
    values = {name: getattr(runtime.config, name) for name in OPTIONS}
    values["engine"] = runtime.config.engine_url(runtime.app.name)
    return [
        NodeSetting(name, "" if value is None else str(masked(OPTIONS[name], value)))
        for name, value in values.items()
    ]


def _find(runtime: Runtime, name: str) -> Settings[Any]:
    return find("configuration", name, runtime.app.declared(Settings))


@query("config history", data=True, json="configs")
async def configs(runtime: Runtime, name: str | None = None) -> list[Config]:
    """Show the versions of shared configurations, and which nodes use each. Times are UTC.

    Examples:
        coterie config history shop:app Limits
    """
    chosen = runtime.app.declared(Settings).values() if name is None else [_find(runtime, name)]
    answers, found = await CONFIGS.ask_all(runtime, None), []
    for each in chosen:
        codec = codec_for(each.model)
        versions = [
            ConfigVersion(past.number, json_of(codec, past.value), past.node, past.at, past.note)
            for past in (*await each.history(), SettingsVersion(0, each.default))
        ]
        used = {node.name: uses[each.name] for node, uses in answers.answered.items() if each.name in uses}
        found.append(Config(each.name, schema_of(each.model), versions, used))
    return found


@action(
    "config set",
    title="Change {name}?",
    consequence="All nodes switch to the new version at once. You can roll back to the present one.",
    done="{name} is now at version {result}.",
    json=lambda given: {"config": given.name, "version": given.result},
)
async def set_config(
    runtime: Runtime, name: str, value: Json, *, expect: _Number | None = None, note: str = ""
) -> int:
    """Change the shared configuration NAME. VALUE is a JSON object of the fields to change.

    Options:
        --expect: Only if this is the newest version.
        --note: Why you change it, for the history.

    Examples:
        coterie config set shop:app Limits '{"most": 5}' --note sale
    """
    found = _find(runtime, name)
    codec, newest = codec_for(found.model), await found.get()
    changes = codec_for(dict[str, Any]).decode_json(value)
    schema = schema_of(found.model)
    model = schema["components"]["schemas"].get(schema.get("$ref", "").rpartition("/")[2], {})
    for each in changes:  # The decoder would ignore a misspelt name.
        find(f"field of {name} called", each, model.get("properties", changes))
    new = codec.decode_json(json.dumps(json.loads(codec.encode_json(newest.value)) | changes))
    return (await found.set(new, note=note, expect=newest.number if expect is None else expect)).number


@action(
    "config rollback",
    title="Go back to version {number} of {name}?",
    consequence="Its values become a new version, and all nodes switch to that at once.",
    done="{name} is now at version {result}, with the values of version {number}.",
    json=lambda given: {"config": given.name, "version": given.result},
)
async def rollback_config(runtime: Runtime, name: str, number: _Number) -> int:
    """Restore version NUMBER of the shared configuration NAME. Version 0 has the defaults.

    Examples:
        coterie config rollback shop:app Limits 11
    """
    return (await _find(runtime, name).rollback(number)).number
