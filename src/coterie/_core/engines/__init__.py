"""The built-in engines, and the functions that find an engine by its URL.

An engine implements the `Store` and `Log` ports on a storage system. The core has three: `memory`, `sqlite`
and `postgres`. `common` holds the code that they share.

Each storage engine exports an `EngineDescriptor` named `ENGINE` from its `__init__.py`. Other packages add
engines through entry points in the group `coterie.engines`, each of which names such a descriptor. A
descriptor refers to its implementation by import path, so listing the engines imports no database driver.

Read `memory/store.py` first. It is the reference implementation of the `Store` contract.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from pkgutil import resolve_name
from typing import Any
lazy from importlib.metadata import entry_points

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
    """Yield the descriptors of the built-in engines, then those registered by entry points."""
    for name in _BUILT_IN:
        yield import_module(f"{__name__}.{name}").ENGINE

    for point in entry_points(group="coterie.engines"):
        with suppress(ModuleNotFoundError):  # The package is gone, but its entry point remains.
            yield point.load()


def find_engine(url: str) -> EngineDescriptor:
    """Return the descriptor of the engine for `url`, which may be just a scheme.

    Raises `InvalidConfiguration` if no engine has that scheme.
    """
    scheme = url.partition(":")[0].lower()
    if scheme.startswith("postgresql+"):  # SQLAlchemy's URLs also name a driver.
        scheme = "postgresql"
    schemes: list[str] = []
    for engine in all_engines():
        if scheme in engine.schemes:
            return engine
        schemes += engine.schemes
    near = most_similar(scheme, schemes)
    hint = f"did you mean {near!r}?" if near else f"choose from: {', '.join(schemes)}"
    if re.fullmatch(r"[\w+.-]*", scheme):
        raise InvalidConfiguration(f"unknown engine {scheme!r}", hint=hint)
    raise InvalidConfiguration("the engine must be a URL", hint=hint)


def find_storage(url: str) -> EngineDescriptor:
    """Like `find_engine`, but reject an engine that can store neither an app's state nor its events."""
    engine = find_engine(url)
    if not engine.open:
        others = ", ".join(each.name for each in all_engines() if keeps_events(each))
        raise InvalidConfiguration(
            f"{engine.name} cannot store the state or the events of an app",
            hint=f"{engine.purpose}; engines with a Log are {others}",
        )
    return engine


def load_reference(engine: EngineDescriptor, reference: str) -> Any:
    """Import and return the object that `reference`, an import path from the descriptor, names.

    Raises `InvalidConfiguration` if a module is missing. The error's hint says what to install.
    """
    try:
        return resolve_name(reference)
    except ModuleNotFoundError as error:
        raise InvalidConfiguration(
            f"the engine {engine.name!r} needs the module {error.name!r}",
            hint=f"install it with: pip install '{engine.requirement or error.name}'",
        ) from error


def configurations(engine: EngineDescriptor) -> Mapping[str, Guarantees]:
    """Return the engine's guarantees for each of its configurations, strongest first."""
    return load_reference(engine, engine.guarantees) if engine.guarantees else {}


def keeps_state(engine: EngineDescriptor) -> bool:
    """Return whether the engine provides a `Store`. Some engines provide only a `Log`."""
    return _offers(engine, StoreGuarantees)


def keeps_events(engine: EngineDescriptor) -> bool:
    """Return whether the engine provides a `Log`. Some engines provide only a `Store`."""
    return _offers(engine, LogGuarantees)


def _offers(engine: EngineDescriptor, kind: type) -> bool:
    return any(isinstance(each, kind) for port in configurations(engine).values() for each in port)


def engines_that_outlive(durability: Durability) -> list[str]:
    """Return the names of the engines whose stores offer at least `durability`.

    If an engine needs a particular configuration for that, the configuration follows its name.
    """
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
