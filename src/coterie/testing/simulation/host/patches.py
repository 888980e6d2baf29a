"""Replaces functions of the standard library, so that simulated programs see their host and not the machine.

When simulated code calls a patched function, the replacement receives the `Environment` of the calling
process. All other code gets the original, so the test runner is undisturbed. Names that modules have imported
(`from time import monotonic`) are replaced as well.
"""

import asyncio
import functools
import sys
from _thread import get_ident
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, NamedTuple, NoReturn

from ..errors import is_own, refuse
from ..loop.scope import THREADS, running_loop
from ..network.loop import SimulationLoop
from .environment import Environment

type Replacement = Callable[..., object]
"""The simulated version of a function. Takes the environment, the original function and its arguments."""

_OWN = __name__.rpartition(".host")[0]
_UNPATCHED_MODULES = frozenset({"posix", "_io"})
"""The modules that stay unpatched, because `import` uses them to reach the real disk."""


def current_environment() -> Environment | None:
    """Return the environment that this code runs in, or None outside of any simulation."""
    loop = running_loop()
    if type(loop) is not SimulationLoop:
        return None
    return loop.environment


@contextmanager
def outside() -> Generator[None]:
    """Let the code of the block see the real machine."""
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    thread = THREADS.pop(get_ident(), None)
    try:
        yield
    finally:
        if thread is not None:
            THREADS[get_ident()] = thread
        asyncio._set_running_loop(loop)


def refused(what: str, hint: str) -> Replacement:
    """Return a replacement that raises `Refused`, for a function that cannot be simulated."""

    def replacement(here: Environment, original: object, *args: object, **options: object) -> NoReturn:
        raise refuse(what, hint)

    return replacement


class Patches:
    """A set of monkey patches, which `close` undoes."""

    def __init__(self) -> None:
        self._originals = ExitStack()
        self._substitutes: dict[int, Any] = {}
        """Each substitute function or class, by the `id` of the original."""
        self._import_hook = _ImportHook()

    def simulate(self, owner: object, replacements: Mapping[str, Replacement]) -> None:
        """Make simulated code call replacements for the named functions of `owner`. Skip missing names."""
        for name, replacement in replacements.items():
            if hasattr(owner, name):
                self.replace(owner, name, functools.partial(_dispatcher, replacement))

    def simulate_class(
        self, owner: object, name: str, make: Callable[..., object], made: type, *, always: bool = False
    ) -> None:
        """Make simulated code that instantiates the class `owner.name` get `make(environment, ...)`.

        `made` is the type of the result, which `isinstance` also accepts. With `always`, all other code gets
        `make(None, ...)`.
        """
        self.replace(owner, name, functools.partial(_dispatching_class, make, made, always))

    def replace(self, owner: object, name: str, make: Callable[[Any], object]) -> None:
        """Replace `owner.name` by `make(original)`."""
        original = getattr(owner, name)
        substitute = self._substitutes[id(original)] = make(original)
        self._originals.callback(setattr, owner, name, original)
        setattr(owner, name, substitute)

    def replace_imported(self) -> None:
        """Apply the patches also where modules have imported the originals with `from ... import`."""
        imports = _imports_of(frozenset(self._substitutes))
        for module_name, module in list(sys.modules.items()):
            names = getattr(module, "__dict__", None)
            if type(names) is not dict or module_name.startswith(_OWN) or module_name in _UNPATCHED_MODULES:
                continue
            for name in imports.within(module_name, names):
                value = names.get(name)
                substitute = self._substitutes.get(id(value))
                if substitute is not None:
                    self._originals.callback(names.__setitem__, name, value)
                    names[name] = substitute

    def replace_within(self, owner: type) -> None:
        """Apply the patches also to the static methods and default arguments of the class `owner`."""
        for name, method in list(vars(owner).items()):
            if isinstance(method, staticmethod) and id(method.__func__) in self._substitutes:
                self._originals.callback(setattr, owner, name, method)
                setattr(owner, name, staticmethod(self._substitutes[id(method.__func__)]))
            defaults = getattr(method, "__defaults__", None) or ()
            if any(id(value) in self._substitutes for value in defaults):
                self._originals.callback(setattr, method, "__defaults__", defaults)
                method.__defaults__ = tuple(self._substitutes.get(id(value), value) for value in defaults)

    def when_imported(self, name: str, adapt: Callable[[ModuleType], object]) -> None:
        """Call `adapt` with a module: at once if it has been imported, and whenever a copy is imported."""
        if name in sys.modules:
            adapt(sys.modules[name])
        if not self._import_hook.modules:
            sys.meta_path.insert(0, self._import_hook)
            self.on_close(sys.meta_path.remove, self._import_hook)
        self._import_hook.modules.setdefault(name, []).append(adapt)

    def on_close(self, undo: Callable[..., object], *args: object) -> None:
        """Call `undo(*args)` when the originals are put back."""
        self._originals.callback(undo, *args)

    def close(self) -> None:
        """Undo all patches."""
        self._originals.close()


class _ModuleScan(NamedTuple):
    """The cached result of searching a module's globals, which had `size` entries at the time."""

    namespace: dict[str, object]
    size: int
    found: list[str]


class _Imports:
    """Finds the global names under which modules have imported the patched functions.

    Searching all libraries takes longer than a short universe. So a library's module is searched again only
    if it has gained or lost names. A name that is None counts as found, since it may be filled in on first
    use. The program's own modules are always searched, since tests change them.
    """

    def __init__(self, identities: frozenset[int]) -> None:
        self._identities = identities
        self._library_scans: dict[str, _ModuleScan] = {}

    def within(self, module_name: str, names: dict[str, object]) -> list[str]:
        known = self._library_scans.get(module_name)
        if known is not None and known.namespace is names and known.size == len(names):
            return known.found
        now = names.copy()
        found = [name for name, value in now.items() if value is None or id(value) in self._identities]
        if not is_own(str(now.get("__file__"))):
            self._library_scans[module_name] = _ModuleScan(names, len(now), found)
        return found


_imports_of = functools.lru_cache(maxsize=1)(_Imports)


class _ImportHook:
    """An import hook that runs callbacks on a module right after it has been executed."""

    def __init__(self) -> None:
        self.modules: dict[str, list[Callable[[ModuleType], object]]] = {}

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in self.modules else None
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def adapted(module: ModuleType) -> None:
                execute(module)
                for adapt in self.modules[name]:
                    adapt(module)

            spec.loader.exec_module = adapted  # type: ignore[method-assign]
        return spec


def _dispatcher(replacement: Replacement, original: Callable[..., object]) -> Callable[..., object]:
    def simulated(*args: object, **options: object) -> object:
        here = current_environment()
        if here is None:
            return original(*args, **options)
        return replacement(here, original, *args, **options)

    simulated.__annotations__ = {}  # A C function has none to put in their place.
    return functools.update_wrapper(simulated, original, updated=())


def _dispatching_class(make: Callable[..., object], made: type, always: bool, original: type) -> object:
    """Return a substitute class that creates real or simulated objects. `isinstance` accepts both."""

    class Kind(type(original)):  # type: ignore[misc]
        def __call__(cls, *args: object, **options: object) -> object:
            here = current_environment()
            if (here is None and not always) or cls is not substitute:
                return type.__call__(original if cls is substitute else cls, *args, **options)
            return make(here, *args, **options)

        def __instancecheck__(cls, instance: object) -> bool:
            if cls is substitute:
                return isinstance(instance, (original, made))
            return type.__instancecheck__(cls, instance)

    substitute: object = Kind(original.__name__, (original,), {"__doc__": original.__doc__, "__slots__": ()})
    return substitute
