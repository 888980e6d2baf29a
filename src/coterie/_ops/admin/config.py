"""The admin query that lists a node's settings."""

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.kernel.settings.config import NodeConfig, Option, Settings, options_of
from coterie._core.ports import mask_url

from .registry import query


class NodeSetting(msgspec.Struct, frozen=True):
    """A setting that a node was started with."""

    name: str
    value: str


def masked(option: Option, value: object) -> object:
    """Return the value of a setting without its secrets."""
    if option.secret and value:
        return "(secret)"
    if isinstance(value, str) and (":" in value or option.url):
        return mask_url(value)
    return value


@query("config list")
async def settings(runtime: Runtime) -> list[NodeSetting]:
    """Return the settings of this node, without secrets."""
    parts: list[NodeConfig | Settings] = [runtime.config, *runtime.config.extensions]
    options = {name: option for part in parts for name, option in options_of(type(part)).items()}
    values = {name: getattr(part, name) for part in parts for name in options_of(type(part))}
    values["engine"] = runtime.config.engine_url(runtime.app.name)
    return [
        NodeSetting(name, "" if value is None else str(masked(options[name], value)))
        for name, value in values.items()
    ]
