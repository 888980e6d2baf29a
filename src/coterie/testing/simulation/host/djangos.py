"""A Django for each host.

Django keeps its settings, models, signals and caches in modules. So a host that imports the program for
itself needs its own Django too, and its own copy of each package that builds on Django. Importing Django
takes a tenth of a second. Spare copies are therefore imported before universes are forked. They are not set
up: the settings and the apps are still executed on the host.
"""

from __future__ import annotations

import gc
import importlib
import sys
from functools import lru_cache
from types import FunctionType, ModuleType

from .install import installed

__all__ = ["PACKAGES", "import_spares", "take_spare", "uses_django"]

PACKAGES = ("asgiref.", "django.", f"{__name__.partition('.')[0]}.django.")

_ALWAYS = ("django.core.handlers.wsgi", "django.db.models", "django.db.models.sql.compiler")
"""Most projects need these later."""
_SET_UP = ("django.contrib.", "django.conf.", "django.db.backends.")
"""Left out of the spares: some modules of these packages cannot be imported without the project."""

_spares: list[dict[str, ModuleType]] = []


def import_spares(count: int) -> None:
    """Import `count` more copies of as much of Django as the program has imported, if it has."""
    if "django.apps" not in sys.modules:
        return
    own = _take()
    names = {*_ALWAYS, *(name for name in own if not name.startswith(_SET_UP))}
    gc.freeze()  # Or most of the time goes to looking for garbage.
    with installed():  # What the copies import by name must be the simulated function.
        for _ in range(count):
            for name in sorted(names):
                importlib.import_module(name)
            _spares.append(_take())
            gc.freeze()
    sys.modules.update(own)


def take_spare() -> dict[str, ModuleType]:
    """Return the modules of a Django that nobody has used, or none."""
    return _spares.pop() if _spares else {}


def uses_django(package: str) -> bool:
    """Return whether a package that has been imported holds modules, classes or functions of Django."""
    if "django" not in sys.modules or package in {*sys.stdlib_module_names, __name__.partition(".")[0]}:
        return False
    return _uses_django(package, len(sys.modules))


@lru_cache(maxsize=4096)
def _uses_django(package: str, _imported: int) -> bool:
    """Each universe asks about all packages. The answers hold until another module is imported."""
    modules = [module for name, module in sys.modules.copy().items() if name.partition(".")[0] == package]
    values = (value for module in modules if type(module) is ModuleType for value in vars(module).values())
    return any(f"{_home(value)}.".startswith("django.") for value in values)


def _home(value: object) -> str:
    """Return the name of the module that a value comes from. Lazy objects are left alone."""
    kind = type(value)
    if kind is ModuleType:
        return str(vars(value).get("__name__"))
    return (value if kind is FunctionType or issubclass(kind, type) else kind).__module__


def _take() -> dict[str, ModuleType]:
    names = [name for name in sys.modules if name.partition(".")[0] in {"asgiref", "django"}]
    return {name: sys.modules.pop(name) for name in names}
