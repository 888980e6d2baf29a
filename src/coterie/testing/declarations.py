"""The declarations with which an app describes its workloads and invariants for `coterie sim`.

None of the declared functions runs outside the simulator.
"""

import inspect
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any, overload

import msgspec

from coterie import App
from coterie._core.codec.annotations import signature_of
from coterie._core.ports.addresses import split_address
from coterie._core.ports.context import CURRENT, Call, current
from coterie._core.ranges import Range, in_seconds
from coterie._ops.http.request import ASGIApp
from coterie.errors import InvalidConfiguration, NotRunning

from .extensions import check_distinct


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """A simulated client of the app: `function` runs in a loop, independently on each of `clients` hosts.

    `pause_s` is the mean pause between two runs, in seconds.
    """

    name: str
    function: Callable[..., object]
    clients: int
    pause_s: float
    numbered: bool
    """Whether the function takes the client's number, from 0."""


class Promise(msgspec.Struct, frozen=True, kw_only=True):
    """A condition that must hold. `function` returns false or fails an `assert` if it does not.

    For `Simulation.eventually`, `within_s` is how long after the last fault it may take to become true.
    """

    name: str
    function: Callable[[], object]
    within_s: float


class OutsideSystem(msgspec.Struct, frozen=True, kw_only=True):
    """A fake of an external system that the application calls over HTTP. `make` returns its ASGI app."""

    make: Callable[[], ASGIApp]
    ports: tuple[int, ...]


class SimulationDeclarations:
    """The declarations of `Simulation` for one app, stored as `app.state(SimulationDeclarations)`."""

    def __init__(self) -> None:
        self.workloads: list[Workload] = []
        self.invariants: list[Promise] = []
        """The conditions declared with `always`."""
        self.goals: list[Promise] = []
        """The conditions declared with `eventually`."""
        self.stand_ins: dict[str, OutsideSystem] = {}
        """The fake HTTP servers declared with `Simulation.outside`, by host name."""
        self.webhook_sender: Callable[[partial[object]], None] | None = None
        """The function behind `send_webhook`. The simulator sets it on the hosts that run fake servers."""
        self.occasions: list[Promise] = []
        """The conditions declared with `sometimes`."""
        self.expected_errors: list[type[Exception]] = []
        self.schema: Callable[[str], object] | None = None
        """The function declared with `simulated_database`."""
        self.other_apps: dict[str, App] = {}
        """The apps that are simulated together with this one, by name."""


class Simulation:
    """Declares how `coterie sim` tests `app`: its clients, its promises and the external systems it calls.

        sim = Simulation(app)

        @sim.workload(clients=3)
        async def customer() -> None: ...

    A promise is a condition that must hold; see `always` and `eventually`. The declarations belong to the
    app, so each module of an application may create its own `Simulation(app)`. They have no effect outside
    the simulator.

    Each of the `others` is simulated too, with its own nodes, engine and database, and faults also hit the
    calls between the apps. Workloads and promises run on clients of `app`. Of the others' own declarations,
    only `simulated_database`, `expected_error` and `outside` apply.
    """

    def __init__(self, app: App, /, *others: App) -> None:
        check_distinct((app, *others))
        self._declared = app.state(SimulationDeclarations)
        self._declared.other_apps.update({other.name: other for other in others})

    @contextmanager
    def on(self, app: App) -> Generator[None]:
        """In a promise, make the handles of another simulated app work inside the `with` block."""
        call = current().bindings.get((Call, app.name))
        if call is None:
            raise NotRunning(
                f"only a promise can use the handles of the app {app.name!r}, and only if it is simulated",
                hint="pass it to Simulation(app, ...); a workload reaches it through a client",
            )
        with CURRENT.set(call):
            yield

    def simulated_database[S: Callable[[str], object]](self, function: S) -> S:
        """Declare the function that creates the application's tables and initial rows for `coterie sim`.

        The function, `async` or not, receives the URL of an empty database. The application's own connections
        are redirected to that database, whatever their address. Coterie adds its own tables. With Django, the
        default is to run `migrate`.
        """
        if _required_arguments(function) != 1:
            raise InvalidConfiguration(
                f"{_name(function)!r} of Simulation.simulated_database "
                "must be a function of one argument, the URL"
            )
        if self._declared.schema is not None:
            raise InvalidConfiguration(
                f"{_name(self._declared.schema)!r} already creates the simulated database",
                hint=f"let it call {_name(function)!r}",
            )
        self._declared.schema = function
        return function

    @overload
    def workload[W: Callable[..., object]](self, function: W) -> W: ...
    @overload
    def workload[W: Callable[..., object]](
        self, *, clients: int = 1, pause_s: float | timedelta = 1.0
    ) -> Callable[[W], W]: ...
    def workload[W: Callable[..., object]](
        self, function: W | None = None, *, clients: int = 1, pause_s: float | timedelta = 1.0
    ) -> Any:
        """Declare a client of the app for `coterie sim`. This has no effect outside the simulator.

        A Coterie error, an error caused by a fault, or an error that the app declares only ends the current
        call. Any other exception, such as a failed `assert`, fails the universe.

        Args:
            function: Called repeatedly in each universe (one seeded simulation), for as long as faults are
                injected. It may be `async`, and may take the client's number as an argument.
            clients: On how many hosts of its own the function runs.
            pause_s: About how many seconds a client pauses between calls.
        """
        pause_s = in_seconds(pause_s)

        def declare(function: W) -> W:
            self._declared.workloads.append(_workload(function, clients=clients, pause_s=pause_s))
            return function

        return declare if function is None else declare(function)

    def always[F: Callable[[], object]](self, function: F) -> F:
        """Declare an invariant for `coterie sim`, which must hold whenever no operation is in progress.

        The function, `async` or not, runs on a client and takes no arguments. It reports a violation by
        returning false or failing an `assert`, and must not write. It is called between operations while
        faults are injected, and again at the end.
        """
        self._declared.invariants.append(_promise("always", function))
        return function

    @overload
    def eventually[F: Callable[[], object]](self, function: F) -> F: ...
    @overload
    def eventually[F: Callable[[], object]](
        self, *, within_s: float | timedelta = 30.0
    ) -> Callable[[F], F]: ...
    def eventually[F: Callable[[], object]](
        self, function: F | None = None, *, within_s: float | timedelta = 30.0
    ) -> Any:
        """Declare a condition that must become true within `within_s` seconds after the last fault.

        Write the function as for `always`.
        """
        within_s = in_seconds(within_s)

        def declare(function: F) -> F:
            self._declared.goals.append(_promise("eventually", function, within_s=within_s))
            return function

        return declare if function is None else declare(function)

    def sometimes[F: Callable[[], object]](self, function: F) -> F:
        """Declare a condition that must be true for at least one seed, to show that a case was exercised.

        Write the function as for `always`. It is checked every few seconds and at the end.
        """
        self._declared.occasions.append(_promise("sometimes", function))
        return function

    def expected_error[E: type[Exception]](self, cls: E) -> E:
        """Tell `coterie sim` that this exception class does not indicate a bug, wherever it is raised.

        The class may come from a library. Unlike `app.error`, this changes nothing outside the simulator: a
        step that raises the exception is still retried.
        """
        given: object = cls
        if not (isinstance(given, type) and issubclass(given, Exception)):
            raise InvalidConfiguration(
                f"Simulation.expected_error requires a subclass of Exception, got {cls!r}"
            )
        self._declared.expected_errors.append(cls)
        return cls

    def outside[A: ASGIApp | Callable[[], ASGIApp]](self, host: str) -> Callable[[A], A]:
        """Declare a stand-in (a fake) for the HTTP server `host`, as `name` or `name:port`, in `coterie sim`.

        Decorate an ASGI app, or a function without arguments that returns one. In each universe, the stand-in
        serves the application's `http` and `https` requests to that name, on a host that is never killed. The
        simulator refuses or delays some requests, and drops some responses. Promises can read the stand-in's
        global variables, and see its changes to them.
        """
        name = ""
        port = 0
        with suppress(ValueError):
            name, port = split_address(host.lower(), default_port=0)
        if not re.fullmatch(r"(?!localhost\b)[a-z][a-z0-9.-]*", name) or name in self._declared.stand_ins:
            raise InvalidConfiguration(
                f"Simulation.outside cannot stand in for {host!r}",
                hint='name each host once, as "api.example.com" or "billing:8080"; not a URL, nor localhost',
            )

        def declare(served: A) -> A:
            given: object = served
            if not callable(given) or (inspect.iscoroutinefunction(given) and not _required_arguments(given)):
                raise InvalidConfiguration(
                    f"the stand-in for {host} must be an ASGI app, or a `def` that returns one"
                )
            make = (lambda: given) if _required_arguments(served) else given
            self._declared.stand_ins[name] = OutsideSystem(make=make, ports=(port,) if port else (80, 443))
            return served

        return declare

    def send_webhook[**P](self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Send a webhook from a fake server, by calling `function`, `async` or not, in the background.

        As with a real provider, the call may happen before the stand-in's response arrives, or late, or
        twice. It is retried as long as it raises an error that is also tolerated in a workload. Raises
        `NotRunning` unless the caller is a server declared with `outside`.
        """
        if self._declared.webhook_sender is None:
            raise NotRunning(
                "send_webhook can be called only by a stand-in of Simulation.outside, in `coterie sim`"
            )
        self._declared.webhook_sender(partial(function, *args, **kwargs))


def _workload(function: object, *, clients: int, pause_s: float) -> Workload:
    """Return `function` as a workload; raise `InvalidConfiguration` if it cannot be one."""
    name = _name(function)
    if not callable(function):
        raise InvalidConfiguration(
            f"a workload must be a function, got {name}", hint="@sim.workload(clients=3)"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidConfiguration(f"the workload {name!r} is a generator", hint="leave out its `yield`")
    Range(1, 100).whole(f"clients of the workload {name!r}", clients)
    Range(0, 3600).number(f"pause_s of the workload {name!r}", pause_s)
    required = _required_arguments(function)
    if required > 1:
        raise InvalidConfiguration(
            f"the workload {name!r} takes {required} arguments",
            hint="a workload takes no arguments, or only the client's number, counted from 0",
        )
    parameters = signature_of(function).parameters
    return Workload(name=name, function=function, clients=clients, pause_s=pause_s, numbered=bool(parameters))


def _promise(kind: str, function: object, *, within_s: float = 0.0) -> Promise:
    """Wrap the condition `function` in a `Promise`. Raises `InvalidConfiguration` if it needs arguments."""
    name = _name(function)
    if not callable(function) or _required_arguments(function):
        raise InvalidConfiguration(f"{name!r} of Simulation.{kind} must be a function without arguments")
    Range(0, 3600).number(f"within_s of {name!r} in Simulation.{kind}", within_s)
    return Promise(name=name, function=function, within_s=within_s)


def _name(function: object) -> str:
    return getattr(function, "__name__", repr(function))


def _required_arguments(function: Callable[..., object]) -> int:
    found = signature_of(function).parameters.values()
    return sum(
        each.default is each.empty and each.kind not in {each.VAR_POSITIONAL, each.VAR_KEYWORD}
        for each in found
    )
