"""The fork server: a fresh interpreter with a fixed hash seed, from which universes are forked.

The iteration order of sets of strings depends on PYTHONHASHSEED, which is fixed when an interpreter starts.
Universes that must be reproducible on other machines are therefore forked from a fresh interpreter, in which
the hash seed is 0, the time zone is UTC and, where the kernel allows it, address space randomization is off.

    target = Target("shop_test.py:scenario")
    for result in explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(500)], jobs=2): ...

`main` runs in the fresh interpreter. It reads pickled batches of requests from standard input and writes
pickled results to standard output, followed by None at the end of each batch.
"""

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
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from types import ModuleType, TracebackType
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

_ADDR_NO_RANDOMIZE = 0x0040000  # A flag of personality(2).


@dataclass(frozen=True, slots=True)
class Target:
    """The import location of a scenario: `module:name` or `path/to/file.py:name`.

    With `arguments`, the name refers to a factory function, which is called with those arguments and returns
    the scenario. The arguments must be picklable.
    """

    name: str
    arguments: tuple[object, ...] | None = None
    path: tuple[str, ...] = field(default_factory=lambda: tuple(sys.path))
    """The `sys.path` with which the scenario is imported."""

    def resolve(self) -> Scenario:
        """Import the scenario; raise `InvalidArgument` if it cannot be found."""
        place, colon, name = self.name.rpartition(":")
        if not colon:
            raise InvalidArgument(
                f"a scenario must be named as module:name or file.py:name, got {self.name!r}"
            )
        try:
            module = _module_of_file(Path(place)) if place.endswith(".py") else importlib.import_module(place)
            found: Any = attrgetter(name)(module)
        except (AttributeError, ImportError, FileNotFoundError) as error:
            raise InvalidArgument(f"{self.name!r} cannot be found: {error}") from error
        scenario: Scenario = found if self.arguments is None else found(*self.arguments)
        return scenario


def _module_of_file(path: Path) -> ModuleType:
    """Import a file under its own name, with its folder on `sys.path` as for `python file.py`."""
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
) -> Generator[Result]:
    """Run universes in a fork server, `jobs` at a time, and yield their results as they arrive.

    Closing the iterator kills the universes that are still running. Raises the same errors as
    `ForkServer.explore`.
    """
    with ForkServer(target, settings) as server:
        yield from server.explore(requests, jobs=jobs)


def run_pinned(target: Target, request: UniverseRequest, settings: UniverseSettings | None = None) -> Result:
    """Run one universe in a fork server, so that its seed reproduces it on any machine."""
    (result,) = explore_pinned(target, [request], settings)
    return result


class ForkServer:
    """A server that runs universes of one target. Reuse it: starting it costs as much as several universes.

    Example:
        with ForkServer(target) as server:
            result = server.run(UniverseRequest(seed=7))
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
        self._kill()

    def explore(self, requests: Iterable[UniverseRequest], *, jobs: int = 1) -> Generator[Result]:
        """Run universes, `jobs` at a time, and yield their results as they arrive.

        Closing the iterator kills the universes that are still running. Raises the errors of
        `Target.resolve`, and `SimulationError` if the server dies.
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
            self._kill()  # Otherwise unread results would be mistaken for those of the next batch.
            raise

    def run(self, request: UniverseRequest) -> Result:
        """Run one universe."""
        (result,) = self.explore([request])
        return result

    def _send(self, order: object) -> None:
        # If the server has died, `_receive` reports the reason.
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(pickle.dumps(order))
            self._process.stdin.flush()

    def _receive(self) -> Any:
        try:
            return pickle.load(self._process.stdout)  # noqa: S301 - from our own child
        except EOFError, pickle.UnpicklingError:
            ending = how_it_ended(self._process.wait())
            raise SimulationError(f"the process that runs the universes {ending}") from None

    def _kill(self) -> None:
        process = self._process
        self._process = None
        if process is None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # This also kills the universes that are still running.
        with contextlib.suppress(BrokenPipeError):
            process.stdin.close()
        process.stdout.close()
        process.wait()
        remove_folders(process.pid)


_BOOTSTRAP_CODE = f"""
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
"""The fresh interpreter's bootstrap code. It installs stable hashes before anything else is imported.

That includes the imports of `.pth` files, so the interpreter starts without `site`.
"""


def _start(path: Iterable[str]) -> subprocess.Popen[bytes]:
    """Start a fork server in its own process group, so that only its parent receives Ctrl-C."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "TZ": "UTC", "PYTHONUNBUFFERED": "1"}
    environment["PYTHONPATH"] = os.pathsep.join(folder for folder in path if folder)
    warnings = [f"-W{option}" for option in sys.warnoptions]
    command = [sys.executable, *warnings, "-S", "-c", _BOOTSTRAP_CODE]
    with _fixed_addresses():
        return subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, process_group=0
        )


@contextlib.contextmanager
def _fixed_addresses() -> Iterator[None]:
    """Disable address randomization for the programs that this thread starts, if the kernel allows it."""
    if sys.platform != "linux":
        yield
        return
    personality = ctypes.CDLL(None).personality
    before = personality(0xFFFFFFFF)  # This argument only queries the current value.
    personality(before | _ADDR_NO_RANDOMIZE)
    try:
        yield
    finally:
        personality(before)


# The code below runs in the fresh interpreter.


def main() -> None:
    """Read a target and its settings, then run each batch of universes and write the results."""
    results = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # Output that the application prints during import must not be mistaken for a result.
    target, settings = pickle.load(sys.stdin.buffer)  # noqa: S301 - from our own parent
    _fix_entropy()
    patches = Patches()
    patched_locks.patch(patches)  # The application creates some locks at import time.
    patches.replace_imported()
    # Turn randomization back on for subprocesses, because the seal recognises them by their addresses.
    if sys.platform == "linux":
        personality = ctypes.CDLL(None).personality
        personality(personality(0xFFFFFFFF) & ~_ADDR_NO_RANDOMIZE)
    try:
        with importing():
            scenario = target.resolve()
    except Exception as error:  # noqa: BLE001 - the parent raises it
        _write(results, _picklable(error))
        return
    # These errors mean that the parent has finished or died.
    with contextlib.suppress(EOFError, pickle.UnpicklingError, BrokenPipeError):
        while True:
            requests, jobs = pickle.load(sys.stdin.buffer)  # noqa: S301
            with contextlib.closing(explore(scenario, requests, settings, jobs=jobs, lifeline=0)) as running:
                for result in running:
                    _write(results, result)
            _write(results, None)
    os._exit(0)  # Skip the exit handlers, which would complain about unread results.


def _write(stream: BinaryIO, found: object) -> None:
    stream.write(pickle.dumps(found))
    stream.flush()


def _picklable(error: Exception) -> Exception:
    """Return `error`, or a `SimulationError` with its message if it cannot be pickled."""
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301 - our own
    except Exception:  # noqa: BLE001 - any
        return SimulationError(f"{type(error).__name__}: {error}")
    return error


def _fix_entropy() -> None:
    """Make the random numbers that modules draw at import time deterministic.

    A library may create its own `random.Random()` on import, which must have the same state on every machine.
    Inside a universe, each host's own entropy replaces this source.
    """
    source = random.Random(0)  # noqa: S311 - repeatable is the point
    seed: Callable[..., None] = random.Random.seed

    def seeded(self: random.Random, a: object = None, version: int = 2) -> None:
        seed(self, source.getrandbits(64) if a is None else a, version)

    patches = Patches()
    patches.replace(random.Random, "seed", lambda _: seeded)
    patches.replace(os, "urandom", lambda _: source.randbytes)
    patches.replace_imported()
    random.seed(0)
