"""The `@universe` decorator, which runs a test in many universes with scripted or random faults.

    @universe(nodes=3, universes=200)
    async def test_counts(world: World) -> None:
        await world.start("node-1", serve)
        world.partition({"node-1"}, {"node-2", "node-3"})
        ...

    @universe(app="shop:app", nodes=3, universes=50)
    async def test_sells_once(world: World) -> None:
        async with world.storm(30.0):
            await shop.buy(order)          # the app's handles work here

The pytest plugin adds the options `--universes`, `--universe-seed` and `--universe-jobs`. It also stores
failing seeds, and tries them first the next time. To let Hypothesis generate further arguments, put `@given`
above `@universe`.
"""

import contextlib
import functools
import importlib
import inspect
import os
import pickle
import sys
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from dataclasses import dataclass
from importlib.machinery import PathFinder
from operator import attrgetter
from pathlib import Path
from typing import Any

from coterie._core.codec.annotations import signature_of
from coterie._core.node import App
from coterie._core.system.paths import make_folder
from coterie.errors import InvalidArgument

from ..diagram import render
from ..errors import without_simulator
from ..nodes import connected, run_node
from ..standin import StandIn
from ..world import Members, World
from .finding import ShrunkFailure, investigate
from .fork_server import ForkServer, Target
from .forks import explore
from .universe import Result, Scenario, UniverseRequest, UniverseSettings, Verdict

Test = Callable[..., Coroutine[Any, Any, object]]
_FOLDER = Path(".coterie") / "sim"


class UniverseFailed(AssertionError):
    """A test failed in a universe. The message lists the faults and says how to reproduce the failure."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PytestOptions:
    """The pytest command-line options for `@universe` tests. They override the decorator's arguments."""

    test: str = ""
    """The name of the test in pytest."""
    universes: int | None = None
    seed: int | None = None
    jobs: int | None = None
    failed: tuple[int, ...] = ()
    """The seeds with which the test failed before."""
    remember: Callable[[int, bool], None] = lambda seed, failed: None
    """Called with a seed and whether the test has failed with it."""


OPTIONS: ContextVar[PytestOptions] = ContextVar("coterie_universe_options")
"""The options for the current test, which the pytest plugin sets while the test runs."""


@dataclass(frozen=True, slots=True)
class _Spec:
    """The arguments of the decorator."""

    test: Test
    nodes: int
    universes: int
    shrink: int
    app: App | str | None
    settings: UniverseSettings
    bound: int
    """How many parameters of the test precede `world`: 1 for a method's `self`, otherwise 0."""


def universe(
    *,
    nodes: int = 3,
    universes: int = 100,
    app: App | str | None = None,
    shrink: int = 100,
    settings: UniverseSettings | None = None,
) -> Callable[[Test], Callable[..., None]]:
    """Run an `async def test(world, ...)` in many universes. The test fails if it raises in any of them.

    The world has the hosts `node-1` to `node-<nodes>`. Without `app`, nothing runs on them. With `app`, each
    host runs a node of the app on a stand-in engine, and the app's handles work in the test. A failing
    universe is shrunk, using at most `shrink` additional runs.
    """
    if not 0 <= nodes <= 100 or universes < 1 or shrink < 0:
        raise InvalidArgument(
            "nodes must be between 0 and 100, shrink at least 0 and universes at least 1, "
            f"got nodes={nodes}, shrink={shrink} and universes={universes}"
        )

    def decorate(test: Test) -> Callable[..., None]:
        if not inspect.iscoroutinefunction(test):
            raise InvalidArgument(f"{test.__name__} must be an `async def` that takes the world")
        parameters = list(signature_of(test).parameters.values())
        bound = 1 if parameters and parameters[0].name == "self" else 0
        if len(parameters) <= bound:
            raise InvalidArgument(f"{test.__name__} must take the world as its first argument")
        spec = _Spec(test, nodes, universes, shrink, app, settings or UniverseSettings(), bound)

        @functools.wraps(test)
        def run(*args: object, **kwargs: object) -> None:
            failure = _run(spec, run, args, kwargs)
            if failure is not None:
                raise UniverseFailed(failure)

        # Hide the `world` parameter, or pytest would look for a fixture of that name.
        del parameters[bound]
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__universe__ = spec  # type: ignore[attr-defined]
        del run.__wrapped__  # Otherwise pytest looks at the signature of the test itself.
        return run

    return decorate


def scenario_of(spec: _Spec, args: tuple[object, ...], kwargs: dict[str, object]) -> Scenario:
    """Return the scenario that runs a test with its remaining arguments, such as fixtures."""
    before = args[: spec.bound]
    after = args[spec.bound :]

    async def scenario(world: World) -> object:
        if spec.app is None:
            for number in range(spec.nodes):
                world.add_host(f"node-{number + 1}")
            return await spec.test(*before, world, *after, **kwargs)
        engine = StandIn(world)
        await engine.start()
        world.members = Members(world, spec.nodes, run_node, engine, spec.app)
        await world.members.start()
        async with connected(engine, _shared(spec.app)):
            return await spec.test(*before, world, *after, **kwargs)

    return scenario


def _shared(app: App | str) -> App:
    """Return the app whose handles the test uses."""
    if not isinstance(app, str):
        return app
    module, _, name = app.partition(":")
    found: App = attrgetter(name or "app")(importlib.import_module(module))
    return found


def _imported(module: str, path: str, args: tuple[object, ...], kwargs: dict[str, object]) -> Scenario:
    """Import a test by name and return its scenario. This runs in the fresh interpreter."""
    return scenario_of(_spec_at(module, path), args, kwargs)


def _spec_at(module: str, path: str) -> _Spec:
    found: Any = attrgetter(path)(importlib.import_module(module))
    while not hasattr(found, "__universe__") and hasattr(found, "hypothesis"):
        found = found.hypothesis.inner_test
    spec: _Spec = found.__universe__
    return spec


def _target(run: Any, args: tuple[object, ...], kwargs: dict[str, object]) -> Target | None:
    """Return the `Target` by which a fresh interpreter can import the test, or None if it cannot."""
    module = run.__module__
    path = run.__qualname__
    try:
        pickle.dumps((args, kwargs))
        if not _importable(module) or _spec_at(module, path) is not run.__universe__:
            return None
    except AttributeError, ImportError, TypeError, ValueError, pickle.PicklingError:
        return None
    return Target(f"{__name__}:_imported", (module, path, args, kwargs))


def _importable(module: str) -> bool:
    """Return whether the module that is loaded is the one that an `import` would find."""
    file = getattr(sys.modules.get(module), "__file__", None)
    found = PathFinder.find_spec(module.partition(".")[0])
    if found is None or file is None:
        return False
    folders = list(found.submodule_search_locations or ())
    return found.origin == file or any(Path(file).is_relative_to(folder) for folder in folders)


def _run(
    spec: _Spec, run: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]
) -> str | None:
    """Run a test in its universes; return why it failed, or None."""
    options = OPTIONS.get(PytestOptions())
    target = _target(run, args, kwargs)
    with contextlib.ExitStack() as stack:
        if target is not None:
            explore_some = stack.enter_context(ForkServer(target, spec.settings)).explore
        else:
            explore_some = functools.partial(explore, scenario_of(spec, args, kwargs), settings=spec.settings)
        failing = _first_failure(spec, options, explore_some)
        if failing is None:
            return None

        def run_one(request: UniverseRequest) -> Result:
            (result,) = explore_some([request])
            return result

        budget = 0 if _under_hypothesis() else spec.shrink
        return _explain(investigate(run_one, failing, budget=budget), spec, options)


def _first_failure(
    spec: _Spec, options: PytestOptions, explore_some: Callable[..., Generator[Result]]
) -> Result | None:
    """Run universes until one fails, starting with the seeds that failed last time."""
    first = options.seed or 0
    known = options.failed if options.seed is None else ()
    seeds = dict.fromkeys([*known, *range(first, first + (options.universes or spec.universes))])
    jobs = options.jobs or os.cpu_count() or 1
    requests = [UniverseRequest(seed=seed) for seed in seeds]
    with contextlib.closing(explore_some(requests, jobs=jobs)) as results:
        for result in results:
            failed = result.verdict is not Verdict.OK
            if failed or result.seed in known:
                options.remember(result.seed, failed)
            if failed:
                return result
    return None


def _explain(finding: ShrunkFailure, spec: _Spec, options: PytestOptions) -> str:
    """Write the diagram of a failing universe, and return the failure message."""
    result = finding.result
    lines = [f"universe {result.seed}: {result.message}", "", f"faults ({len(result.fired)}):"]
    lines += [f"  {fired}" for fired in result.fired] or ["  none is needed"]
    if not finding.repeatable:
        lines.append("a second run behaved differently: the test is not repeatable")
    lines += ["", without_simulator(result.detail)]
    if result.output.strip():
        lines += ["", "output:", *(f"  {line}" for line in result.output.strip().splitlines()[-20:])]
    lines += ["", f"diagram: {_write_diagram(result, spec)}"]
    name = options.test or f"{spec.test.__module__}::{spec.test.__qualname__}"
    lines.append(f"replay:  pytest '{name}' --universe-seed {result.seed} --universes 1")
    return "\n".join(lines)


def _under_hypothesis() -> bool:
    """Return whether Hypothesis is running the test. It reruns failing tests often to shrink its inputs."""
    hypothesis: Any = sys.modules.get("hypothesis")
    return hypothesis is not None and bool(hypothesis.currently_in_test_context())


def _write_diagram(result: Result, spec: _Spec) -> Path:
    make_folder(_FOLDER)
    path = _FOLDER / f"{spec.test.__name__}-{result.seed}.html"
    path.write_text(render(result, title=f"{spec.test.__qualname__}, universe {result.seed}"))
    return path
