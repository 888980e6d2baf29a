"""Replaces functions of the standard library, so that simulated programs see their host and not the machine.

A replaced function answers code of a simulation from the `Environment` that this runs in, and all other code
as before, so that the test's own process is undisturbed. Names that modules have imported
(`from time import monotonic`) are replaced as well.
"""

from __future__ import annotations

import asyncio
import functools
import sys
from _thread import get_ident
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, TypeAlias

from ..errors import is_own, refuse
from ..loop.scope import THREADS, running_loop
from ..network.loop import SimulationLoop
from .environment import Environment

__all__ = ["Answer", "Patches", "current_environment", "outside", "refused"]

Answer: TypeAlias = Callable[..., Any]
"""Answers for a replaced function. Called with the environment, the original function and its arguments."""

_OWN = __name__.rpartition(".host")[0]
_OF_IMPORTS = frozenset({"posix", "_io"})
"""By these `import` finds programs and caches their byte code, which it does on the real disk."""


def current_environment() -> Environment | None:
    """Return the environment that this code runs in, or None outside of any simulation."""
    loop = running_loop()
    if type(loop) is not SimulationLoop:
        return None
    return loop.environment


@contextmanager
def outside() -> Generator[None, None, None]:
    """Let the code of the block see the real machine."""
    loop = asyncio._get_running_loop()  # noqa: SLF001
    asyncio._set_running_loop(None)  # noqa: SLF001
    thread = THREADS.pop(get_ident(), None)
    try:
        yield
    finally:
        if thread is not None:
            THREADS[get_ident()] = thread
        asyncio._set_running_loop(loop)  # noqa: SLF001


def refused(what: str, hint: str) -> Answer:
    """Return the answer of a function that cannot be simulated."""

    def answer(here: Environment, original: Any, *args: Any, **options: Any) -> Any:
        raise refuse(what, hint)

    return answer


class Patches:
    """Replaces functions, until it is closed."""

    def __init__(self) -> None:
        self._originals = ExitStack()
        self._substitutes: dict[int, Any] = {}
        """By the identity of the original."""
        self._adapting = _Adapting()

    def simulate(self, owner: Any, answers: Mapping[str, Answer]) -> None:
        """Let functions of `owner`, where there are such, be answered for code that is simulated."""
        for name, answer in answers.items():
            if hasattr(owner, name):
                self.replace(owner, name, functools.partial(_dispatcher, answer))

    def simulate_class(
        self, owner: Any, name: str, make: Callable[..., object], made: type, *, always: bool = False
    ) -> None:
        """Let simulated code that calls the class `owner.name` get `make(environment, ...)`, a `made`.

        With `always`, all other code gets `make(None, ...)`.
        """
        self.replace(owner, name, functools.partial(_dispatching_class, make, made, always))

    def replace(self, owner: Any, name: str, make: Callable[[Any], Any]) -> None:
        """Replace `owner.name` by what `make` returns for it."""
        original = getattr(owner, name)
        substitute = self._substitutes[id(original)] = make(original)
        self._originals.callback(setattr, owner, name, original)
        setattr(owner, name, substitute)

    def replace_imported(self) -> None:
        """Replace the same functions where modules have imported them by name."""
        imports = _imports_of(frozenset(self._substitutes))
        for module_name, module in list(sys.modules.items()):
            names = getattr(module, "__dict__", None)
            if type(names) is not dict or module_name.startswith(_OWN) or module_name in _OF_IMPORTS:
                continue
            for name in imports.within(module_name, names):
                substitute = self._substitutes.get(id(value := names.get(name)))
                if substitute is not None:
                    self._originals.callback(names.__setitem__, name, value)
                    names[name] = substitute

    def replace_within(self, owner: type) -> None:
        """Replace the same functions where `owner` has them as static methods, or as defaults of methods."""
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
        if not self._adapting.modules:
            sys.meta_path.insert(0, self._adapting)
            self.on_close(sys.meta_path.remove, self._adapting)
        self._adapting.modules.setdefault(name, []).append(adapt)

    def on_close(self, undo: Callable[..., object], *args: Any) -> None:
        """Call `undo(*args)` when the originals are put back."""
        self._originals.callback(undo, *args)

    def close(self) -> None:
        """Put the originals back."""
        self._originals.close()


class _Imports:
    """Finds the names under which modules hold certain functions.

    Searching all libraries takes longer than a short universe. So a library's module is searched again only
    if it has gained or lost names. A name that is None counts as found, since it may be filled in on first
    use. The program's own modules are always searched, since tests change them.
    """

    def __init__(self, identities: frozenset[int]) -> None:
        self._identities = identities
        self._of_libraries: dict[str, tuple[dict[str, Any], int, list[str]]] = {}
        """By module: its globals, how many they were, and the names that were found."""

    def within(self, module_name: str, names: dict[str, Any]) -> list[str]:
        known = self._of_libraries.get(module_name)
        if known is not None and known[0] is names and known[1] == len(names):
            return known[2]
        now = names.copy()
        found = [name for name, value in now.items() if value is None or id(value) in self._identities]
        if not is_own(str(now.get("__file__"))):
            self._of_libraries[module_name] = names, len(now), found
        return found


_imports_of = functools.lru_cache(maxsize=1)(_Imports)


class _Adapting:
    """Finds modules as Python would, and adapts them when they have been executed."""

    def __init__(self) -> None:
        self.modules: dict[str, list[Callable[[ModuleType], object]]] = {}

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in self.modules else None
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def adapted(module: ModuleType) -> None:
                execute(module)
                for adapt in self.modules[name]:
                    adapt(module)

            spec.loader.exec_module = adapted  # type: ignore[method-assign]
        return spec


def _dispatcher(answer: Answer, original: Any) -> Any:
    def simulated(*args: Any, **options: Any) -> Any:
        here = current_environment()
        return original(*args, **options) if here is None else answer(here, original, *args, **options)

    simulated.__annotations__ = {}  # A C function has none to put in their place.
    return functools.update_wrapper(simulated, original, updated=())


def _dispatching_class(make: Callable[..., object], made: type, always: bool, original: Any) -> Any:
    """Return a substitute for a class, which makes objects of both kinds and knows both as its instances."""

    class Kind(type(original)):  # type: ignore[misc]
        def __call__(cls, *args: Any, **options: Any) -> Any:
            here = current_environment()
            if (here is None and not always) or cls is not substitute:
                return type.__call__(original if cls is substitute else cls, *args, **options)
            return make(here, *args, **options)

        def __instancecheck__(cls, instance: object) -> bool:
            if cls is substitute:
                return isinstance(instance, (original, made))
            return type.__instancecheck__(cls, instance)

    substitute: Any = Kind(original.__name__, (original,), {"__doc__": original.__doc__, "__slots__": ()})
    return substitute
