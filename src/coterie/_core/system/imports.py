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
from functools import cache, partial
from pathlib import PurePath

_log = logging.getLogger("coterie")
_OUR_PACKAGE = __name__.partition(".")[0]


class Libraries(set[str]):
    """The installed packages that were searched for an app, and do not hold it.

    A simulation starts thousands of nodes, and a search reads every variable of a package.
    """


@cache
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
    for module in filter(is_wanted, list(sys.modules)):
        variables = list(getattr(sys.modules.get(module), "__dict__", {}).items())
        yield from [(module, name) for name, value in variables if value is app]


def import_lazy_modules_until(is_found: Callable[[], object], likely_module: str) -> None:
    """Import the modules that some `lazy import` has named, until what the caller looks for exists.

    The package of `likely_module` comes first. Others follow, because a class may be defined in another
    package than the one that offers it, as `csv.Error` is.
    """
    likely = {_package_of(likely_module)}
    for select in (likely.intersection, _not_ours):
        for name in _lazy_modules(select):
            with suppress(Exception):  # Nobody may ever use that module.
                importlib.import_module(name)
            if is_found():
                return


def import_lazy_modules_of_program(app: object, libraries: Libraries) -> None:
    """Import the program's own modules that some `lazy import` has named. Libraries stay lazy."""
    for name in _lazy_modules(partial(_of_program, app, libraries)):
        try:
            importlib.import_module(name)
        except ImportError as error:
            # `lazy from module import name` also lists `module.name`, which need not be a module.
            if error.name != name:
                _log.warning("the lazily imported module %s could not be loaded: %s", name, error)


def _lazy_modules(select: Callable[[set[str]], set[str]]) -> Iterator[str]:
    """Yield the pending modules of the selected packages, and those that become pending meanwhile."""
    seen = set[str]()
    while names := sys.lazy_modules - seen:
        seen |= names
        packages = select(set(map(_package_of, names)))
        yield from sorted(name for name in names if _package_of(name) in packages)


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _not_ours(packages: set[str]) -> set[str]:
    return packages - {_OUR_PACKAGE}


def _of_program(app: object, libraries: Libraries, packages: set[str]) -> set[str]:
    """Return the top-level packages that are not installed, and any installed one that holds the app."""
    own = set[str]()
    installed = set[str]()
    for package in _not_ours(packages) - libraries - sys.stdlib_module_names - {"__main__"}:
        spec = importlib.util.find_spec(package)
        if spec is None:
            continue
        if any(map(is_installed, spec.submodule_search_locations or [spec.origin or ""])):
            installed.add(package)
        else:
            own.add(package)
    if not installed:
        return own
    variables = names_of(app, lambda module: _package_of(module) in installed)
    holders = {_package_of(module) for module, _ in variables}
    libraries |= installed - holders
    return own | holders
