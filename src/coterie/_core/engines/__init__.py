"""Which engines there are, and what each guarantees. `docs/new-engine.md` shows how to add one.

Each engine has a folder here and describes itself in that folder's `__init__.py`, as `ENGINE`. All
others are added by entry points in the group `coterie.engines`, which name such a descriptor.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.metadata import entry_points
from pkgutil import resolve_name
from typing import Any

from ..errors import InvalidConfiguration, most_similar
from ..ports.engine import EngineDescriptor, Guarantees
from ..ports.guarantees import Durability
from ..ports.log import LogGuarantees
from ..ports.store import StoreGuarantees

__all__ = [
    "all_engines",
    "configurations",
    "engines_that_outlive",
    "find_engine",
    "find_storage",
    "keeps_events",
    "keeps_state",
    "load_reference",
]

_BUILT_IN = ("sqlite", "memory", "postgres")


def all_engines() -> Iterator[EngineDescriptor]:
    """Yield the descriptors of the core's engines, then of those that entry points add."""
    for name in _BUILT_IN:
        yield import_module(f"{__name__}.{name}").ENGINE
    for point in entry_points(group="coterie.engines"):
        with suppress(ModuleNotFoundError):  # Its package was removed, but not its entry point.
            yield point.load()


def find_engine(url: str) -> EngineDescriptor:
    """Return the engine at `url`, of which the scheme is enough. Raises `InvalidConfiguration`."""
    scheme = url.partition(":")[0].lower()
    schemes: list[str] = []
    for engine in all_engines():
        if scheme in engine.schemes:
            return engine
        schemes += engine.schemes
    near = most_similar(scheme, schemes)
    raise InvalidConfiguration(
        f"no engine is called {scheme!r}"
        if re.fullmatch(r"[\w+.-]*", scheme)
        else "the engine must be a URL",
        hint=f"did you mean {near!r}?" if near else f"there are: {', '.join(schemes)}",
    )


def find_storage(url: str) -> EngineDescriptor:
    """Do as `find_engine`, but refuse an engine that can keep neither the state nor the events of an app."""
    engine = find_engine(url)
    if not engine.open:
        others = ", ".join(each.name for each in all_engines() if keeps_events(each))
        raise InvalidConfiguration(
            f"{engine.name} cannot keep the state or the events of an app",
            hint=f"{engine.purpose}; engines with a Log are {others}",
        )
    return engine


def load_reference(engine: EngineDescriptor, reference: str) -> Any:
    """Import what a reference of the engine's descriptor names.

    Raises `InvalidConfiguration` when a module is missing, with what to install.
    """
    try:
        return resolve_name(reference)
    except ModuleNotFoundError as error:
        raise InvalidConfiguration(
            f"the engine {engine.name!r} needs the module {error.name!r}",
            hint=f"install it with: pip install '{engine.requirement or error.name}'",
        ) from error


def configurations(engine: EngineDescriptor) -> Mapping[str, Guarantees]:
    """Return what the engine guarantees in each of its configurations, the strongest first."""
    return load_reference(engine, engine.guarantees) if engine.guarantees else {}


def keeps_state(engine: EngineDescriptor) -> bool:
    """Return whether the engine offers a store, and not only a log."""
    return _offers(engine, StoreGuarantees)


def keeps_events(engine: EngineDescriptor) -> bool:
    """Return whether the engine offers a log, and not only a store."""
    return _offers(engine, LogGuarantees)


def _offers(engine: EngineDescriptor, kind: type) -> bool:
    return any(isinstance(each, kind) for port in configurations(engine).values() for each in port)


def engines_that_outlive(durability: Durability) -> list[str]:
    """Return the engines whose writes have at least this durability, each with the setup that it needs."""
    found = []
    for engine in all_engines():
        offered = configurations(engine)
        enough = [
            words
            for words, guarantees in offered.items()
            if any(isinstance(each, StoreGuarantees) and each.durability >= durability for each in guarantees)
        ]
        if enough:
            always = "" in enough or len(enough) == len(offered)
            found.append(engine.name if always else f"{engine.name} {enough[-1]}")
    return found
