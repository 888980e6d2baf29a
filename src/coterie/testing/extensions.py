"""The one place where this package learns about extensions, any of which may be absent.

What the simulator or the review knows about the extension `coterie.NAME` is in a module called NAME, in their
own package `extensions`. That module is imported only for an app that uses the extension.
"""

from collections.abc import Sequence
from dataclasses import fields
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import cast

from coterie._core.kernel.settings.config import Settings
from coterie._core.node import App
from coterie.errors import InvalidConfiguration


def modules_for(package: str, *apps: App) -> list[ModuleType]:
    """Import and return the modules in `package` for the extensions that any of `apps` uses."""
    paths = (extension.__module__.split(".") for app in apps for extension in app._extensions)
    names = sorted({f"{package}.{path[1]}" for path in paths if path[0] == "coterie"})
    return [import_module(name) for name in names if find_spec(name)]


def gateways_for(apps: Sequence[App]) -> list[ModuleType]:
    """Return the modules whose `gateway_block` lets `apps` call each other. A single app needs none."""
    if len(apps) == 1:
        return []
    return modules_for(f"{__package__}.gateways", *apps)


def check_distinct(apps: Sequence[App]) -> None:
    """Raise `InvalidConfiguration` unless the apps of one test are apps with different names."""
    for index, app in enumerate(apps):
        if not isinstance(cast("object", app), App):
            raise InvalidConfiguration(f"expected an App, got {app!r}", hint="pass options by keyword")
        if any(other.name == app.name for other in apps[:index]):
            raise InvalidConfiguration(
                f"two apps of the test have the name {app.name!r}",
                hint="pass either the real app or its fake",
            )


def settings_for(app: App, **values: object) -> tuple[Settings, ...]:
    """Return `NodeConfig.extensions` with these settings, by name. Empty values are left out.

    Raises `InvalidConfiguration` for a setting that no extension of `app` has.
    """
    owners = _owners(app)
    given: dict[type[Settings], dict[str, object]] = {}
    for name, value in values.items():
        if value is None or value == "":
            continue
        if name not in owners:
            raise InvalidConfiguration(f"the app {app.name!r} uses no extension with the setting {name!r}")
        given.setdefault(owners[name], {})[name] = value
    return tuple(kind(**own) for kind, own in given.items())


def _owners(app: App) -> dict[str, type[Settings]]:
    kinds = (extension.settings for extension in app._extensions if extension.settings)
    return {field.name: kind for kind in kinds for field in fields(kind)}
