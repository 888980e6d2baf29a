"""A fresh interpreter with a pinned hash seed, out of which universes are forked.

The iteration order of sets of str depends on PYTHONHASHSEED, which is fixed when an interpreter
starts. So universes that must be repeatable elsewhere are forked from a fresh interpreter, in which
it is 0, the time zone is UTC, and, where the kernel allows it, addresses are not randomized.

    target = Target("shop_test.py:scenario")
    for result in explore_pinned(target, [Request(seed=seed) for seed in range(500)], jobs=2): ...

`main` runs in the fresh interpreter. It reads pickled orders from its standard input and writes pickled
results to its standard output, with None after the last of an order.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import importlib.util
import os
import pickle
import random
import signal
import subprocess
import sys
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO, Self

from coterie.errors import InvalidArgument

from ..errors import SimulationError
from ..host import patched_locks
from ..host.install import importing
from ..host.patches import Patches
from ..host.sqlite_files import remove_folders
from . import stable_hash
from .forks import explore, how_it_ended
from .universe import Result, Scenario, UniverseRequest, UniverseSettings

__all__ = ["ForkServer", "Target", "explore_pinned", "main", "run_pinned"]

_ADDR_NO_RANDOMIZE = 0x0040000  # of personality(2)


@dataclass(frozen=True, slots=True)
class Target:
    """Where a scenario is found: `module:name` or `path/to/file.py:name`.

    With `arguments` the name is that of a function which is called with them (they are pickled) and
    returns the scenario.
    """

    name: str
    arguments: tuple[Any, ...] | None = None
    path: tuple[str, ...] = field(default_factory=lambda: tuple(sys.path))
    """The `sys.path` to import it with."""

    def resolve(self) -> Scenario:
        """Import the scenario; raise `InvalidArgument` when there is none."""
        place, colon, name = self.name.rpartition(":")
        if not colon:
            raise InvalidArgument(f"a scenario is named as module:name or file.py:name, not {self.name!r}")
        try:
            module = _module_of_file(Path(place)) if place.endswith(".py") else importlib.import_module(place)
            found: Any = attrgetter(name)(module)
        except (AttributeError, ImportError, FileNotFoundError) as error:
            raise InvalidArgument(f"{self.name!r} cannot be found: {error}") from error
        scenario: Scenario = found if self.arguments is None else found(*self.arguments)
        return scenario


def _module_of_file(path: Path) -> Any:
    """Import a file under its own name, as `python file.py` would find its neighbours."""
    name = path.stem
    loaded = sys.modules.get(name)
    if loaded is not None and getattr(loaded, "__file__", None) == str(path.resolve()):
        return loaded
    folder = str(path.resolve().parent)
    if folder not in sys.path:
        sys.path.insert(0, folder)
    return importlib.import_module(name)


def explore_pinned(
    target: Target,
    requests: Iterable[UniverseRequest],
    settings: UniverseSettings | None = None,
    *,
    jobs: int = 1,
) -> Generator[Result, None, None]:
    """Run universes out of a fork server, `jobs` at a time; yield their results as they come.

    Closing the iterator ends what is under way. Raises what `ForkServer.explore` does.
    """
    with ForkServer(target, settings) as server:
        yield from server.explore(requests, jobs=jobs)


def run_pinned(target: Target, request: UniverseRequest, settings: UniverseSettings | None = None) -> Result:
    """Run one universe out of a fork server."""
    (result,) = explore_pinned(target, [request], settings)
    return result


class ForkServer:
    """Runs universes of one target. Starting it takes as long as several universes: use one for many.

    with ForkServer(target) as server:
        result = server.run(Request(seed=7))
    """

    def __init__(self, target: Target, settings: UniverseSettings | None = None) -> None:
        self._target = target
        self._settings = settings or UniverseSettings()
        self._process: Any = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        self._end()

    def explore(self, requests: Iterable[UniverseRequest], *, jobs: int = 1) -> Generator[Result, None, None]:
        """Run universes, `jobs` at a time; yield their results as they come.

        Closing the iterator ends what is under way. Raises what `Target.resolve` does, and
        `SimulationError` if the server dies.
        """
        if self._process is None:
            self._process = _start(self._target.path)
            self._send((self._target, self._settings))
        self._send((list(requests), jobs))
        try:
            while (found := self._receive()) is not None:
                if isinstance(found, Exception):
                    raise found
                yield found
        except BaseException:
            self._end()  # Results that nobody has read must not be taken for those of the next order.
            raise

    def run(self, request: UniverseRequest) -> Result:
        """Run one universe."""
        (result,) = self.explore([request])
        return result

    def _send(self, order: object) -> None:
        # If the server is dead, the reason is found where its answer is read.
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(pickle.dumps(order))
            self._process.stdin.flush()

    def _receive(self) -> Any:
        try:
            return pickle.load(self._process.stdout)  # noqa: S301 - from our own child
        except (EOFError, pickle.UnpicklingError):
            ending = how_it_ended(self._process.wait())
            raise SimulationError(f"the process that runs the universes {ending}") from None

    def _end(self) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # with the universes that still run in it
        with contextlib.suppress(BrokenPipeError):
            process.stdin.close()
        process.stdout.close()
        process.wait()
        remove_folders(process.pid)


_FIRST_CODE = f"""
import sys, types
module = sys.modules[{stable_hash.__name__!r}] = types.ModuleType({stable_hash.__name__!r})
module.__file__ = {stable_hash.__file__!r}
with open(module.__file__) as file:
    exec(compile(file.read(), file.name, "exec"), module.__dict__)
module.install()
import site
site.main()
from {__name__} import main
main()
"""
"""What the fresh interpreter runs. Objects must have stable hashes before anything else is imported.

That includes what `.pth` files import, so the interpreter starts without `site`.
"""


def _start(path: Iterable[str]) -> Any:
    """Start a server. It has a process group of its own, so that Ctrl-C is left to its parent."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "TZ": "UTC", "PYTHONUNBUFFERED": "1"}
    environment["PYTHONPATH"] = os.pathsep.join(folder for folder in path if folder)
    warnings = [f"-W{option}" for option in sys.warnoptions]
    command = [sys.executable, *warnings, "-S", "-c", _FIRST_CODE]
    with _fixed_addresses():
        return subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, process_group=0
        )


@contextlib.contextmanager
def _fixed_addresses() -> Iterator[None]:
    """Give programs that this thread starts the same addresses in every run, where the kernel allows it."""
    if sys.platform != "linux":
        yield
        return
    personality = ctypes.CDLL(None).personality
    before = personality(0xFFFFFFFF)  # which asks for it
    personality(before | _ADDR_NO_RANDOMIZE)
    try:
        yield
    finally:
        personality(before)


# In the fresh interpreter.


def main() -> None:
    """Read a target and settings, then orders; run their universes and write the results."""
    results = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # What the program prints while it is imported must not be taken for a result.
    target, settings = pickle.load(sys.stdin.buffer)  # noqa: S301 - from our own parent
    _fix_entropy()
    patched_locks.patch(patches := Patches())  # The program makes some while it is imported.
    patches.replace_imported()
    if sys.platform == "linux":  # The seal knows subprocesses by their addresses, which are to be random.
        personality = ctypes.CDLL(None).personality
        personality(personality(0xFFFFFFFF) & ~_ADDR_NO_RANDOMIZE)
    try:
        with importing():
            scenario = target.resolve()
    except Exception as error:  # noqa: BLE001 - the parent raises it
        _write(results, _portable(error))
        return
    # The parent has all it wants, or is dead.
    with contextlib.suppress(EOFError, pickle.UnpicklingError, BrokenPipeError):
        while True:
            requests, jobs = pickle.load(sys.stdin.buffer)  # noqa: S301
            with contextlib.closing(explore(scenario, requests, settings, jobs=jobs, lifeline=0)) as running:
                for result in running:
                    _write(results, result)
            _write(results, None)
    os._exit(0)  # Exit handlers would complain of results that nobody has read.


def _write(stream: BinaryIO, found: object) -> None:
    stream.write(pickle.dumps(found))
    stream.flush()


def _portable(error: Exception) -> Exception:
    """Return `error`, or its text if it cannot be pickled."""
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301 - our own
    except Exception:  # noqa: BLE001 - any
        return SimulationError(f"{type(error).__name__}: {error}")
    return error


def _fix_entropy() -> None:
    """Seed what the modules that are imported from here on draw while they are imported.

    A library may keep a `random.Random()` of its own from import on; it must be the same everywhere.
    Universes replace this by the entropy of each host.
    """
    source = random.Random(0)  # noqa: S311 - repeatable is the point
    seed: Any = random.Random.seed

    def seeded(self: random.Random, a: Any = None, version: int = 2) -> None:
        seed(self, source.getrandbits(64) if a is None else a, version)

    patches = Patches()
    patches.replace(random.Random, "seed", lambda _: seeded)
    patches.replace(os, "urandom", lambda _: source.randbytes)
    patches.replace_imported()
    random.seed(0)
