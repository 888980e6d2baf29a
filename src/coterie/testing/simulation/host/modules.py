"""Gives each simulated host its own module globals, as separate processes would have.

A host that runs a program by its name, `module:function`, executes each module of that program for itself,
so that a cache or a registry at module level is not shared by accident. The program is every module that is
not of the standard library, not installed and not Coterie's own; and Celery and Prometheus's client. All
hosts share the others. In a Django project they share all modules: see `django_project`.

While a host imports, `sys.modules` holds its copies. At all other times it holds a `_Dispatcher` for each
module that has copies, by which pickle, `typing` and others find the copy of the host that runs them.
"""

import builtins
import contextlib
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from coterie._core.system.imports import Libraries, import_lazy_modules_of_program, is_installed
from coterie.errors import InvalidArgument

from ..errors import refuse
from . import django_project, patched_sets
from .patches import Patches
from .process import Host, Process

_OURS = __name__.partition(".")[0]
_PER_HOST = ("prometheus_client.", "celery.", "kombu.", f"{_OURS}.celery.")
"""Installed packages that each host imports anew, because programs register things in their globals."""

type Copies = dict[str, ModuleType]


class PrivateModules:
    """Keeps a copy of the program's modules for each host. `current` returns the running process.

    `names` are other modules and packages of which each host has its own copy.
    """

    def __init__(self, names: Iterable[str], current: Callable[[], object]) -> None:
        self._named: tuple[str, ...] = tuple(f"{name}." for name in names)
        self._shares_all = django_project.is_set_up() and not self._named
        self._current = current
        self._import: Callable[..., ModuleType] = builtins.__import__
        self._by_user: dict[str, bool] = {}
        """Whether a top-level module belongs to the program."""
        self._public: set[str] = set()
        """The modules that are known to be shared by all hosts."""
        self._shared: Copies = {}
        """The module copies used by the test's own code, and by hosts not started as `module:function`."""
        self._mounted: Copies | None = None
        """The module copies that are in `sys.modules` now, during an import."""
        self._importing_thread = 0
        """The id of the thread that last put module copies into `sys.modules`."""
        self._has_copies = False
        """Whether any host has imported its own copy of a module."""

    def find(self, host: Host, target: object) -> Any:
        """Return `host`'s own copy of `target`, which is a function or a string `module:attribute`."""
        if self._shares_all and host.path:
            django_project.refuse_second_version()
        if isinstance(target, str):
            module, colon, path = target.partition(":")
            if not colon:
                raise InvalidArgument(f"a program must be named as module:function, got {target!r}")
            if self._shares_all:
                return attrgetter(path)(import_module(module))
            if not self._is_named(module):
                self._named += (f"{module}.",)
                self._public.clear()
        else:
            module = getattr(target, "__module__", "")
            path = getattr(target, "__qualname__", "")
            if "<" in path or not self._is_named(module):
                return target
        with self._mount(host.modules, host.path):
            found = attrgetter(path)(self._import(module, fromlist=("__name__",)))
            import_lazy_modules_of_program(found, Libraries())  # Python keeps one list of them for all hosts.
            return found

    @contextlib.contextmanager
    def installed(self) -> Generator[None]:
        """Keep the modules of hosts apart while the block runs, or in a Django project their connections."""
        with contextlib.closing(Patches()) as patches:
            if self._shares_all:
                django_project.patch(patches)
                yield
                return
            patched_sets.compile_on_hosts(patches)
            with self._importing_copies():
                yield

    @contextlib.contextmanager
    def _importing_copies(self) -> Generator[None]:
        """Let `import` find a host's own modules while the block runs."""
        before: Callable[..., ModuleType] = builtins.__import__
        self._import = before
        builtins.__import__ = cast("Any", self._import_for_host)
        try:
            yield
        finally:
            builtins.__import__ = before
            if self._has_copies:
                self._remove_private()
                sys.modules.update(self._shared)

    def _is_named(self, name: str) -> bool:
        return f"{name}.".startswith(self._named)

    def _is_private(self, name: str) -> bool:
        """Return whether hosts have copies of a module that has been imported."""
        top = name.partition(".")[0]
        by_user = self._by_user.get(top)
        if by_user is None:
            by_user = self._by_user[top] = _is_by_user(top, sys.modules.get(top))
        return by_user or self._is_named(name) or f"{name}.".startswith(_PER_HOST)

    def _import_for_host(
        self,
        name: str,
        globals: Any = None,  # noqa: A002 - the names are those of `__import__`
        locals: Mapping[str, object] | None = None,  # noqa: A002
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        """Replace `__import__`: import the current host's own copy of a module."""
        package = ""
        if level:
            importing_package = (globals or {}).get("__package__") or ""
            package = importing_package.rsplit(".", level - 1)[0]
        absolute = f"{package}.{name}".strip(".")
        process = self._current()
        host = process.host if isinstance(process, Process) else None
        if globals is not None and getattr(self._shared.get(absolute), "__dict__", None) is globals:
            host = None  # A function of the test looks for its own module, say to pickle something.
        copies = self._shared if host is None else host.modules
        if self._mounted is copies:
            return self._import(name, globals, locals, fromlist, level)
        if host is not None and not copies and not self._is_named(absolute):
            host = None
            copies = self._shared
        if (host is None and not self._has_copies) or (
            absolute.partition(".")[0] in sys.modules and not self._is_private(absolute)
        ):
            return self._import(name, globals, locals, fromlist, level)
        known = copies.get(absolute)
        if known is not None and fromlist and all(hasattr(known, each) for each in fromlist):
            return known
        with self._mount(copies, () if host is None else host.path):
            return self._import(name, globals, locals, fromlist, level)

    @contextlib.contextmanager
    def _mount(self, copies: Copies, path: Iterable[str]) -> Generator[None]:
        """Put `copies` into `sys.modules`, and `path` at the front of `sys.path`, during the block."""
        if copies is self._mounted:
            yield
            return
        if self._mounted is not None and self._importing_thread != threading.get_ident():
            raise refuse(
                "an import while another host is blocked in an import",
                "do not block while a module is being imported",
            )
        outer = self._mounted
        before = self._remove_private()
        self._importing_thread = threading.get_ident()
        if outer is None:
            self._shared.update(
                {name: each for name, each in before.items() if type(each) is not _Dispatcher}
            )
        sys.modules.update(copies)
        self._mounted = copies
        self._has_copies = True
        folders = sys.path[:]
        sys.path[:] = [*path, *sys.path]
        try:
            yield
        finally:
            sys.path[:] = folders
            copies.clear()
            copies.update(self._remove_private())
            self._mounted = outer
            if outer is None:
                names = before.keys() | copies.keys()
                sys.modules.update({name: _Dispatcher(name, self.copy) for name in names})
            else:
                sys.modules.update(before)

    def _remove_private(self) -> Copies:
        """Remove the per-host modules from `sys.modules`, and return them."""
        candidates = [name for name in sys.modules if name not in self._public]
        taken = {name: sys.modules.pop(name) for name in candidates if self._is_private(name)}
        self._public.update(name for name in candidates if name not in taken)
        return taken

    def copy(self, name: str) -> ModuleType | None:
        """Return the current host's copy of a module, or else the test's own copy."""
        process = self._current()
        copies = process.host.modules if isinstance(process, Process) else self._shared
        return copies.get(name) or self._shared.get(name)


class _Dispatcher(ModuleType):
    """A proxy in `sys.modules` that forwards attribute access to the current host's copy of a module."""

    def __init__(self, name: str, find: Callable[[str], ModuleType | None]) -> None:
        object.__setattr__(self, "_find", lambda: find(name))
        object.__setattr__(self, "_name", name)

    def __getattribute__(self, attribute: str) -> object:
        return getattr(_copy(self), attribute)

    def __setattr__(self, attribute: str, value: object) -> None:
        setattr(_copy(self), attribute, value)

    def __delattr__(self, attribute: str) -> None:
        delattr(_copy(self), attribute)


def _copy(dispatcher: _Dispatcher) -> ModuleType:
    found: ModuleType | None = object.__getattribute__(dispatcher, "_find")()
    if found is None:
        name = object.__getattribute__(dispatcher, "_name")
        raise AttributeError(f"the module {name!r} has not been imported on this host")
    return found


def _is_by_user(name: str, module: object) -> bool:
    """Return whether a top-level module belongs to the program."""
    spec = getattr(module, "__spec__", None)
    if name in sys.stdlib_module_names or name in {_OURS, "__main__"} or spec is None:
        return False
    locations = list(spec.submodule_search_locations or ())
    if not locations and spec.has_location:
        locations = [spec.origin]
    return any(not _holds_libraries(Path(location).parent) for location in locations)


def _holds_libraries(folder: Path) -> bool:
    return is_installed(str(folder)) or next(folder.glob("*.dist-info"), None) is not None
