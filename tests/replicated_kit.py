"""Helpers for the tests of eventual maps, causal maps and edges."""

from dataclasses import fields, replace
from typing import Any

from coterie import App, NodeConfig
from coterie.replicated import CausalMap, EdgeSettings, EventualMap


class Tokenless(CausalMap[Any]):
    """A causal map that returns plain values, so that it can run the same tests as an eventual map."""

    async def get(self, *args: Any, **options: Any) -> Any:
        return (await super().get(*args, **options)).value

    async def update(self, *args: Any, **options: Any) -> Any:
        return (await super().update(*args, **options)).value


def copied_map(app: App, name: str, tp: Any, consistency: str = "eventual", **options: Any) -> Any:
    return {"eventual": EventualMap, "causal": Tokenless}[consistency](app, name, tp, **options)


def changed(config: NodeConfig, **settings: Any) -> NodeConfig:
    """Return `config` with other settings of the node, and of the table `[edges]`."""
    of_edges = {each.name: settings.pop(each.name) for each in fields(EdgeSettings) if each.name in settings}
    config = replace(config, **settings)
    return config.with_settings(replace(config.of(EdgeSettings), **of_edges)) if of_edges else config
