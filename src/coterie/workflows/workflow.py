"""`@app.workflow`: how a program starts runs of a workflow, and what it can ask of them."""

from __future__ import annotations

import asyncio
import functools
import inspect
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from datetime import UTC, datetime
from itertools import islice
from typing import Any, Generic, NoReturn, ParamSpec, TypeVar, TypeVarTuple, cast, get_type_hints, overload

import msgspec

from ..codec import UNENCODABLE, Codec, EncryptionKeys, Find, codec_for, field_finder, result_codec
from ..context import current
from ..errors import InvalidArgument, InvalidConfiguration, NotRunning, Parked
from ..runtime import Execution, checked_function, checked_name
from .body import Stuck
from .history import fork
from .options import OPTIONS, Options
from .queries import Query
from .queues import Queue
from .records import Status, path_of
from .runs import Runs
from .signals import Signal
from .steps import ContinueCall, Coro, ask, body_here, digest

__all__ = ["Handle", "Workflow"]

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")

_AT_ONCE = 100
"""How many runs `start_many` starts at the same time."""


class Handle(Generic[R]):
    """A run of a workflow, wherever it runs."""

    def __init__(self, workflow: Workflow[..., R], id_: str) -> None:
        self.id: str = id_
        self.workflow = workflow
        self.path: str = path_of(workflow.name, id_)
        """What commands call the run: `checkout/order-7`."""

    def __repr__(self) -> str:
        return f"<run {self.path}>"

    async def result(self) -> R:
        """Wait for the end of the run, and return its result.

        Raises the error that the run has failed with, `Cancelled`, `Parked` if a person has to look at it, or
        `NotFound`. A deadline or a cancellation ends the waiting, and not the run.
        """
        runs = self.workflow.runs()
        head = await runs.wait(self.path)
        if head.status is Status.DONE:
            # The run may be one of another version.
            began: Workflow[..., R] = runs.workflows.get(head.workflow, self.workflow)
            return began.result.decode(await runs.payloads(self.path).read(head.result))
        if head.cause is not None and head.has_ended:
            raise runs.errors.from_failure(head.cause.failure)
        raise Parked(f"the run {self.path} is parked: {head.error}", hint="mend the cause, then resume it")

    async def cancel(self) -> None:
        """Cancel the run: undo what it has done. Does nothing if it has ended, or is being undone already.

        Returns before all is undone; `result()` then raises `Cancelled`. A step that is under way on another
        node is not interrupted, but what it changes through handles is refused. Raises `Conflict` if the run
        has reached its pivot.
        """
        await self.workflow.runs().cancel(self.path)

    async def resume(self) -> None:
        """Let a run that is parked go on with the step at which it has stopped. Others are left alone."""
        await self.workflow.runs().resume(self.path)

    async def signal(self, signal: Signal[A], value: A) -> None:
        """Tell the run something that it waits for, or will wait for, with `wait_for`.

        Raises `Conflict` if the run has ended. If the outcome of an error is unknown, and you send the signal
        again, the run may get it twice.
        """
        await self.workflow.runs().signal(self.path, signal.name, signal.encode(value))

    async def query(self, query: Query[A]) -> A | None:
        """Return what the run shows in `query`, or None. A run that has ended still shows it."""
        shown = await self.workflow.runs().query(self.path, query.name)
        return None if shown is None else query.codec.decode(shown)

    async def follow(self, query: Query[A]) -> AsyncIterator[A]:
        """Yield what the run shows in `query`, and each change, until the run has ended or is parked.

        Changes that follow each other quickly may come as one.
        """
        async for shown in self.workflow.runs().follow(self.path, query.name):
            yield query.codec.decode(shown)

    async def retry(self) -> None:
        """Start a run that has failed or was cancelled again, from the beginning. Others are left alone."""
        await self.workflow.runs().retry(self.path)

    async def fork(self, step: str, *, id: str = "") -> Handle[R]:  # noqa: A002
        """Start a new run that begins with what this one has done before `step`: a name or a number.

        The new run never undoes what this one has done.
        """
        runs = self.workflow.runs()
        id = id or runs.entropy.identifier()  # noqa: A001
        await fork(runs, self.path, step, id)
        return Handle(self.workflow, id)


class Workflow(Generic[P, R]):
    """A function whose runs go on, on another node if need be, until they have ended."""

    def __init__(
        self,
        name: str,
        function: Callable[P, Coro[R]],
        version: int = 1,
        patches: tuple[str, ...] = (),
        *,
        encrypt: EncryptionKeys | None = None,
        queue: Queue | None = None,
    ) -> None:
        if type(version) is not int or not 1 <= version <= 1_000_000:
            raise InvalidConfiguration(
                f"the version of the workflow {name} must be 1 or more, not {version!r}"
            )
        if isinstance(patches, str):
            raise InvalidConfiguration(f"patches must be a tuple of names: ({patches!r},)")
        self.base: str = checked_name("a workflow", name)
        """The name that all its versions have."""
        self.encrypt: EncryptionKeys | None = encrypt
        self.queue: Queue | None = queue
        """That of all runs that are started without one."""
        self.name: str = self.base + (f"@{version}" if version > 1 else "")
        """With the version, unless that is 1: `checkout@2`."""
        self.patches: tuple[str, ...] = tuple(patches)
        """Changes of the body that only later runs have; see `patched`."""
        self._function = function
        self._signature = inspect.signature(function)
        self._defaults = {each.name: each.default for each in self._signature.parameters.values()}
        self.arguments: Codec[Any] = self._codec_of_arguments()
        """For a Struct with a field for each parameter."""
        self.result: Codec[R] = result_codec(function)
        functools.update_wrapper(self, function)

    def __repr__(self) -> str:
        return f"<workflow {self.name}>"

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run and wait for its result. As a step of another workflow, it is a child of that one."""
        handle = await self._start(args, kwargs)
        return await handle.result()

    @overload
    def run(self, *args: P.args, **kwargs: P.kwargs) -> Coro[R]: ...
    @overload
    def run(self: Callable[[*Ts], Coro[A]], *args: *Ts, id: str) -> Coro[A]: ...
    async def run(self: Any, *args: Any, **options: Any) -> Any:  # type: ignore[misc] # it takes them all
        """Start a run, or find the one with this `id`, and wait for its result. See `start`."""
        handle = await self._start(args, options)
        return await handle.result()

    @overload
    def start(self, *args: P.args, **kwargs: P.kwargs) -> Coro[Handle[R]]: ...
    @overload
    def start(
        self: Callable[[*Ts], Coro[A]],
        *args: *Ts,
        id: str = "",
        after_s: float = 0.0,
        at: datetime | None = None,
        queue: Queue | None = None,
        key: str = "",
        priority: int = 0,
        attributes: Mapping[str, str] = {},
        debounce_s: float = 0.0,
        longest_s: float = math.inf,
    ) -> Coro[Handle[A]]: ...
    async def start(self: Any, *args: Any, **options: Any) -> Any:  # type: ignore[misc] # as well
        """Start a run now, in `after_s` seconds, or `at` a time, and return its handle.

        With a `queue`, the run begins once it has a place there. A higher `priority` goes first: from -9 to
        9, by default 0. Runs with the same `key`, such as the name of a customer, share the `per_key` of the
        queue, and all keys take turns.

        The run can be found by its `attributes`, such as `{"customer": "ada"}`:
        `coterie workflows shop:app --with customer=ada`.

        There is one run for each `id`: if there was one before, you get its handle, or `KeyReused` if it has
        other arguments. An id can be used again a week after its run has ended.

        With `debounce_s`, a run begins once nobody has started it again with the same `id` for that time, or
        `longest_s` after the first start. It has the arguments of the last start. A start after it has begun
        leads to another run, so each run has an `id` of its own, which the handle knows.

        Beside options, arguments go by position.
        """
        return await self._start(args, options)

    async def start_many(
        self: Callable[[*Ts], Coro[A]],
        many: Iterable[tuple[*Ts]],
        *,
        id: Callable[[*Ts], str],  # noqa: A002
        after_s: float = 0.0,
        at: datetime | None = None,
        queue: Queue | None = None,
        key: Callable[[*Ts], str] | None = None,
        priority: int = 0,
    ) -> list[Handle[A]]:
        """Start a run for each tuple of arguments, and return the handles.

        `id` makes the ids of the runs from their arguments, and `key` their keys in the queue. If this fails
        in the middle, call it again with the same arguments: it starts those that are missing.
        """
        start: Any = functools.partial(
            cast("Workflow[..., A]", self).start, after_s=after_s, at=at, queue=queue, priority=priority
        )
        handles: list[Handle[A]] = []
        each = iter(many)
        while part := list(islice(each, _AT_ONCE)):
            starting = (
                start(*arguments, id=id(*arguments), key=key(*arguments) if key else "") for arguments in part
            )
            handles += await asyncio.gather(*starting)
        return handles

    def handle(self, id: str) -> Handle[R]:  # noqa: A002
        """Return the handle of a run that was started before."""
        return Handle(self, id)

    async def _start(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Handle[R]:
        said: dict[str, Any] = {name: kwargs.pop(name) for name in OPTIONS & kwargs.keys()}
        said["queue"] = said.get("queue") or self.queue
        options = Options(**said)
        runs, here, id_ = self.runs(), current(), options.id
        if "id" in said:
            path_of(self.name, id_)  # An empty one would start another run each time.
        if options.queue is not None and runs.queues.get(options.queue.name) is not options.queue:
            raise InvalidArgument(f"{options.queue!r} is not declared by the app that runs here")
        given = self._bind(args, kwargs)
        if not id_ and here.execution is not None:
            id_ = self.id_here(here.execution)
        changed = {name: value for name, value in given.items() if value != self._defaults[name]}
        arguments, recognized = self._encode(given), digest(f"the workflow {self.name}", changed)
        id_ = await runs.start(self, id_ or runs.entropy.identifier(), arguments, recognized, options)
        return Handle(self, id_)

    def id_here(self, execution: Execution) -> str:
        """Return the id of the next run that code starts without one: the same when the code runs again."""
        return execution.key(f"workflow {self.name}")

    def on_schedule(self, name: str) -> Callable[[float], Coro[Handle[R]]]:
        """Return what starts the run of the schedule `name` for a tick, in seconds since 1970.

        There is one run for each tick. It has no arguments, or gets the time of the tick. Raises
        `InvalidConfiguration` if the workflow takes something else.
        """
        takes_time = bool(self._defaults)

        def arguments(tick: float) -> tuple[datetime, ...]:
            return (datetime.fromtimestamp(tick, UTC),) if takes_time else ()

        try:
            self._encode(self._bind(arguments(0.0), {}))
        except InvalidArgument as error:
            raise InvalidConfiguration(
                f"on a schedule, a workflow takes no arguments, or the time of the tick: {error.message}",
                hint=f"async def {self.base}(tick: datetime)",
            ) from error

        async def start(tick: float) -> Handle[R]:
            time = datetime.fromtimestamp(tick, UTC).isoformat().replace("+00:00", "Z")
            return await self._start(arguments(tick), {"id": time if name == self.base else f"{name}:{time}"})

        return start

    def continue_as_new(self, *args: P.args, **kwargs: P.kwargs) -> Coro[NoReturn]:
        """End the body, and begin the same run anew with other arguments: for loops that never end.

            return await watch.continue_as_new(day + 1)

        The run forgets its steps, so it will not undo them any more. It may go on with another version of the
        workflow: `watch_better.continue_as_new(...)`.
        """
        body = body_here(f"{self.name}.continue_as_new(...)")
        if body.prefix:
            raise InvalidArgument("continue_as_new stands in the body itself, not in a branch of a gather")
        given = self._bind(args, kwargs)
        call = ContinueCall(
            body=body,
            position=body.number("continue_as_new"),
            workflow=self,
            arguments=self._encode(given),
        )
        return ask(call)

    def runs(self) -> Runs:
        """Return the runs that the calling code can reach."""
        runs: Runs | None = current().bindings.get(Runs)
        if runs is None or runs.workflows.get(self.name) is not self:
            raise NotRunning(
                f"the workflow {self.name!r} is not declared by the app that runs here",
                hint="declare it with @app.workflow before the node starts, and use the same app",
            )
        return runs

    def call(self, arguments: bytes) -> Coro[R]:
        """Return the coroutine of the body; raise `InvalidArgument` if this version has other parameters."""
        given = self.arguments.decode(arguments)
        return self._function(**{name: getattr(given, name) for name in self._signature.parameters})  # type: ignore[call-arg]

    def check(self, arguments: bytes, patches: Collection[str] = ()) -> None:
        """Raise `InvalidArgument` if this version lacks one of the parameters, or a field inside of one."""
        if not set(patches) <= set(self.patches):
            raise InvalidArgument(
                f"it began with the patches {', '.join(patches)}, and not all are known here"
            )
        self.arguments.decode(arguments)
        find = self._find_unknown
        if find is not None and (found := find(msgspec.msgpack.decode(arguments))):
            raise InvalidArgument(f"its arguments have a field {found[1]!r}, which is not known here")

    @functools.cached_property
    def _find_unknown(self) -> Find | None:
        return field_finder(self.arguments.info)  # Not before a run: a model may name types that come later.

    def encode_result(self, value: R) -> bytes:
        """Return the result of a run as it is kept; raise `Stuck` if it is of another type than declared."""
        try:
            encoded = self.result.encode(value)
            self.result.decode(encoded)
        except (*UNENCODABLE, InvalidArgument) as error:
            raise Stuck(f"the result of the run cannot be stored: {error}") from error
        return encoded

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        try:
            return self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise InvalidArgument(f"the workflow {self.name}: {error}") from None

    def _encode(self, given: dict[str, Any]) -> bytes:
        try:
            encoded = self.arguments.encode(self.arguments.type(**given))
        except UNENCODABLE as error:
            raise InvalidArgument(
                f"an argument of the workflow {self.name} cannot be stored: {error}"
            ) from error
        try:
            self.arguments.decode(encoded)
        except InvalidArgument as error:
            raise InvalidArgument(f"the workflow {self.name}: {error.__cause__}") from error
        return encoded

    def _codec_of_arguments(self) -> Codec[Any]:
        """Return how arguments are stored: by their names."""
        checked_function("a workflow", self._function)
        hints, fields = get_type_hints(self._function, include_extras=True), []
        for name, parameter in self._signature.parameters.items():
            plain = parameter.kind in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}
            if not plain or name in OPTIONS or name not in hints:
                raise InvalidConfiguration(
                    f"the parameter {name!r} of the workflow {self.name} must be a plain one with a type",
                    hint=f"it cannot be called {', '.join(sorted(OPTIONS))} either",
                )
            default = () if parameter.default is parameter.empty else (parameter.default,)
            fields.append((name, hints[name], *default))
        struct = msgspec.defstruct(f"{self.name}_arguments", fields, kw_only=True, forbid_unknown_fields=True)
        try:
            return codec_for(struct)
        except InvalidConfiguration as error:
            raise InvalidConfiguration(f"the workflow {self.name}: {error}") from error
