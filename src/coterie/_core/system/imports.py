"""Completes the imports that a program has postponed with `lazy import`.

A process knows only the declarations and the classes of errors whose modules have run. Without this, what a
node can execute or replay would depend on what it happens to have used before.
"""

import importlib
import importlib.util
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import PurePath

_log = logging.getLogger("coterie")
_OUR_PACKAGE = __name__.partition(".")[0]


def is_installed(file: str) -> bool:
    """Return whether a file or folder belongs to a package that an installer has put there."""
    return "-packages" in file and not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)


def is_own_module(name: str) -> bool:
    """Return whether a loaded module has a file of the user's: not installed, nor Python's or Coterie's."""
    if _package_of(name) in sys.stdlib_module_names or _package_of(name) == _OUR_PACKAGE:
        return False
    file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    return isinstance(file, str) and not is_installed(file)


def names_of(app: object, is_wanted: Callable[[str], bool]) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each global variable that holds `app`, in the wanted modules."""
    for module_name, module in sys.modules.copy().items():
        if is_wanted(module_name):
            variables = list(getattr(module, "__dict__", {}).items())
            yield from ((module_name, name) for name, value in variables if value is app)


def import_lazy_modules_until(is_found: Callable[[], object], likely_module: str) -> None:
    """Import the modules that some `lazy import` has named, until what the caller looks for exists.

    The package of `likely_module` comes first. Others follow, because a class may be defined in another
    package than the one that offers it, as `csv.Error` is.
    """
    likely = _package_of(likely_module)
    for is_wanted in (likely.__eq__, _OUR_PACKAGE.__ne__):
        for name in _lazy_modules(is_wanted):
            with suppress(Exception):  # Nobody may ever use that module.
                importlib.import_module(name)
            if is_found():
                return


def import_lazy_modules_of_program(app: object) -> None:
    """Import the program's own modules that some `lazy import` has named. Libraries stay lazy."""
    for name in _lazy_modules(partial(_is_of_program, app)):
        try:
            importlib.import_module(name)
        except ImportError as error:
            # `lazy from module import name` also lists `module.name`, which need not be a module.
            if error.name != name:
                _log.warning("the lazily imported module %s could not be loaded: %s", name, error)


def _lazy_modules(is_wanted: Callable[[str], bool]) -> Iterator[str]:
    """Yield the pending modules of the wanted packages, and those that become pending meanwhile."""
    seen = set[str]()
    while names := sys.lazy_modules - seen:
        seen |= names
        packages = set(filter(is_wanted, set(map(_package_of, names))))
        yield from sorted(name for name in names if _package_of(name) in packages)


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _is_of_program(app: object, package: str) -> bool:
    """Return whether a top-level package is not installed, or else is the one that holds the app."""
    if package in sys.stdlib_module_names or package in {_OUR_PACKAGE, "__main__"}:
        return False
    spec = importlib.util.find_spec(package)
    if spec is None:
        return False
    places = spec.submodule_search_locations or [spec.origin or ""]
    if not any(map(is_installed, places)):
        return True
    return any(names_of(app, lambda name: _package_of(name) == package))
