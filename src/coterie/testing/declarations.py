"""What an app says about itself for `coterie sim`: who uses it, and what must hold while they do.

Nothing of it runs in a normal run of the app.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from functools import partial
from typing import Any, ParamSpec, TypeVar, overload

import msgspec

from coterie._core.gateway.request import ASGIApp
from coterie._core.kernel.declarations import Declarations
from coterie._core.ports.annotations import signature_of
from coterie._core.ports.ranges import Range
from coterie.errors import InvalidConfiguration, NotRunning

__all__ = ["OutsideSystem", "Promise", "Simulation", "SimulationDeclarations", "Workload"]

W = TypeVar("W", bound=Callable[..., object])
A = TypeVar("A", bound=ASGIApp | Callable[[], ASGIApp])
P = ParamSpec("P")
E = TypeVar("E", bound=type[Exception])
F = TypeVar("F", bound=Callable[[], object])
S = TypeVar("S", bound=Callable[[str], object])


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """A client of the app: `function` runs again and again, on `clients` hosts, each by itself.

    `pause_s` is the mean of the pause between two runs, in seconds.
    """

    name: str
    function: Callable[..., Any]
    clients: int
    pause_s: float
    numbered: bool
    """Whether the function takes the client's number, from 0."""


class Promise(msgspec.Struct, frozen=True, kw_only=True):
    """Something that must hold: `function` returns false, or asserts, when it does not.

    For `Simulation.eventually`, `within_s` is how long after the last fault it may take to become true.
    """

    name: str
    function: Callable[[], Any]
    within_s: float


class OutsideSystem(msgspec.Struct, frozen=True, kw_only=True):
    """The stand-in for a system that the program reaches by HTTP. `make` returns its ASGI app."""

    make: Callable[[], ASGIApp]
    ports: tuple[int, ...]


class SimulationDeclarations:
    """All that `Simulation` has declared for one app. It is `app.state(Declared)`."""

    def __init__(self) -> None:
        self.workloads: list[Workload] = []
        self.invariants: list[Promise] = []
        """What `always` declares."""
        self.goals: list[Promise] = []
        """What `eventually` declares."""
        self.stand_ins: dict[str, OutsideSystem] = {}
        """What `outside` declares, by the name of the host."""
        self.webhook_sender: Callable[[partial[object]], None] | None = None
        """The simulator sets it on the hosts of stand-ins."""
        self.occasions: list[Promise] = []
        """What `sometimes` declares."""
        self.expected_errors: list[type[Exception]] = []
        self.schema: Callable[[str], object] | None = None
        """What `simulated_database` declares."""


class Simulation:
    """Declares how `coterie sim` tries `app`: its clients, its promises and the systems around it.

        sim = Simulation(app)

        @sim.workload(clients=3)
        async def customer() -> None: ...

    The declarations belong to the app, so each module of a program may make its own `Simulation(app)`.
    None of them has an effect in a normal run.
    """

    def __init__(self, app: Declarations) -> None:
        self._declared = app.state(SimulationDeclarations)

    def simulated_database(self, function: S) -> S:
        """Declare what creates the program's tables and first rows for `coterie sim`.

        The function, `async` or not, gets the URL of an empty database. The program's own connections lead
        there too, whatever their address. Coterie adds its own tables. Django's default is `migrate`.
        """
        if _required(function) != 1:
            raise InvalidConfiguration(
                f"{_name(function)!r} of Simulation.simulated_database "
                "must be a function of one argument, the URL"
            )
        if self._declared.schema is not None:
            raise InvalidConfiguration(
                f"{_name(self._declared.schema)!r} creates the simulated database already",
                hint=f"let it call {_name(function)!r}",
            )
        self._declared.schema = function
        return function

    @overload
    def workload(self, function: W) -> W: ...
    @overload
    def workload(self, *, clients: int = 1, pause_s: float = 1.0) -> Callable[[W], W]: ...
    def workload(self, function: W | None = None, *, clients: int = 1, pause_s: float = 1.0) -> Any:
        """Declare a client of the app for `coterie sim`; it has no effect in a normal run.

        In each universe the function, `async` or not, runs on hosts of its own, `clients` of them, again and
        again with a pause of about `pause_s` seconds, for as long as faults happen. It may take the client's
        number. An error of Coterie, of a fault, or one that the app declares, only ends that run of it. Any
        other exception, such as a failed `assert`, is a broken promise.
        """

        def declare(function: W) -> W:
            self._declared.workloads.append(_workload(function, clients=clients, pause_s=pause_s))
            return function

        return declare if function is None else declare(function)

    def always(self, function: F) -> F:
        """Declare what must hold whenever nothing is under way; for `coterie sim`, like `workload`.

        The function, `async` or not, runs on a client, takes no arguments, and says that the promise is
        broken by returning false or by an `assert`. It must not write. It is called between operations
        while faults happen, and at the end.
        """
        self._declared.invariants.append(_promise("always", function))
        return function

    @overload
    def eventually(self, function: F) -> F: ...
    @overload
    def eventually(self, *, within_s: float = 30.0) -> Callable[[F], F]: ...
    def eventually(self, function: F | None = None, *, within_s: float = 30.0) -> Any:
        """Declare what must become true within `within_s` after the last fault; otherwise as `always`."""

        def declare(function: F) -> F:
            self._declared.goals.append(_promise("eventually", function, within_s=within_s))
            return function

        return declare if function is None else declare(function)

    def sometimes(self, function: F) -> F:
        """Declare what must be true at least once in all the universes, or they have tried too little.

        It is written as for `always`, and is looked at every few seconds and at the end.
        """
        self._declared.occasions.append(_promise("sometimes", function))
        return function

    def expected_error(self, cls: E) -> E:
        """Tell `coterie sim` that this exception is no bug, wherever it is raised.

        It may be a class of a library. Unlike `app.error`, this changes nothing in a normal run: a step that
        raises it is still retried.
        """
        given: object = cls
        if not (isinstance(given, type) and issubclass(given, Exception)):
            raise InvalidConfiguration(
                f"Simulation.expected_error takes a subclass of Exception, not {cls!r}"
            )
        self._declared.expected_errors.append(cls)
        return cls

    def outside(self, host: str) -> Callable[[A], A]:
        """Declare a stand-in for the HTTP server `host`, as `name` or `name:port`; for `coterie sim`.

        Decorate an ASGI app, or a function without arguments that returns one. In each universe it answers
        the program's `http` and `https` requests to that name, on a host that is never killed. Requests get
        refused or delayed, and answers get lost. Promises see its global variables as it has changed them.
        """
        found = re.fullmatch(r"(?!localhost\b)([a-z][a-z0-9.-]*)(?::(\d{1,5}))?", host.lower())
        if found is None or found[1] in self._declared.stand_ins:
            raise InvalidConfiguration(
                f"Simulation.outside cannot stand in for {host!r}",
                hint='name each host once, as "api.example.com" or "billing:8080"; not a URL, nor localhost',
            )

        def declare(served: A) -> A:
            given: Any = served
            if not callable(given) or (inspect.iscoroutinefunction(given) and not _required(given)):
                raise InvalidConfiguration(
                    f"the stand-in for {host} must be an ASGI app, or a `def` that returns one"
                )
            make = (lambda: given) if _required(served) else given
            self._declared.stand_ins[found[1]] = OutsideSystem(
                make=make, ports=(int(found[2]),) if found[2] else (80, 443)
            )
            return served

        return declare

    def send_webhook(self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """In a stand-in: call `function`, `async` or not, in the background, as a provider sends a webhook.

        It may be called before the stand-in's answer arrives, or late, or twice. It is called again while it
        raises an error that a workload may meet. Raises `NotRunning` outside of a stand-in.
        """
        if self._declared.webhook_sender is None:
            raise NotRunning(
                "only a stand-in of Simulation.outside sends webhooks, and only in `coterie sim`"
            )
        self._declared.webhook_sender(partial(function, *args, **kwargs))


def _workload(function: Any, *, clients: int, pause_s: float) -> Workload:
    """Return `function` as a workload; raise `InvalidConfiguration` if it cannot be one."""
    name = _name(function)
    if not callable(function):
        raise InvalidConfiguration(f"a workload is a function, not {name}", hint="@sim.workload(clients=3)")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidConfiguration(f"the workload {name!r} is a generator", hint="leave out its `yield`")
    Range(1, 100).whole(f"clients of the workload {name!r}", clients)
    Range(0, 3600).number(f"pause_s of the workload {name!r}", pause_s)
    required = _required(function)
    if required > 1:
        raise InvalidConfiguration(
            f"the workload {name!r} takes {required} arguments",
            hint="it gets none, or one: the number of the client, from 0",
        )
    parameters = signature_of(function).parameters
    return Workload(name=name, function=function, clients=clients, pause_s=pause_s, numbered=bool(parameters))


def _promise(kind: str, function: Any, *, within_s: float = 0.0) -> Promise:
    """Return `function` as a promise; raise `InvalidConfiguration` if it cannot be one."""
    name = _name(function)
    if not callable(function) or _required(function):
        raise InvalidConfiguration(f"{name!r} of Simulation.{kind} must be a function without arguments")
    Range(0, 3600).number(f"within_s of {name!r} in Simulation.{kind}", within_s)
    return Promise(name=name, function=function, within_s=within_s)


def _name(function: Any) -> str:
    return getattr(function, "__name__", repr(function))


def _required(function: Callable[..., Any]) -> int:
    found = signature_of(function).parameters.values()
    return sum(
        each.default is each.empty and each.kind not in {each.VAR_POSITIONAL, each.VAR_KEYWORD}
        for each in found
    )
