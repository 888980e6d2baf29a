"""How a node processes one chunk of the inputs of `Task.map`. No I/O except through steps.

A chunk is a run of its task, so it is claimed, taken over, cancelled and retained like any other run. Each
input is a step. That is too costly for a quick function, so a worker process gets a *slice* of inputs as one
step: it works through the inputs until a second has passed or an input raises. That input becomes a step,
whose first attempt has already failed. The inputs of a slice whose worker crashed or hung are run again as
separate steps, so that only the input at fault fails. A task with a single attempt therefore gets no slices.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import msgspec

from ..codec import UNENCODABLE, Codec, codec_for, combined
from ..concurrency.synchronous import Presence
from ..effects.error_registry import ErrorRegistry
from ..effects.retry import Retry
from ..errors import InvalidArgument, TooLarge
from ..ports.context import current
from ..processes import SLICE_S, Job, Workers
from ..replay.body import body_here
from ..replay.commands import Arguments, Coro, StepCall
from ..replay.definition import WorkflowDefinition
from ..runs.causes import Cause
from .running_step import salted
from .steps import step_here, worker_step

_ATTEMPTS = 3
"""The default for each input. With ten attempts, a bad input would delay its chunk by a minute."""
_ONCE = Retry(attempts=1)
_MAX_BYTES = 32 * 1024 * 1024
"""The size limit for all results of one chunk."""
_MAX_TRACEBACKS = 10
"""How many failures in a chunk's result keep their traceback. The step records keep every traceback."""
_BYTES = codec_for(bytes)

type _Raised = dict[int, BaseException]
"""The errors at which slices have stopped, by the index of their input, until its step has raised them."""


class Outcomes[R](msgspec.Struct):
    """The results and failures for the inputs of one chunk."""

    results: list[R]
    """The results of the inputs that did not fail, in order."""
    failures: dict[int, Cause]
    """The errors, by the input's index in the chunk."""

    @property
    def count(self) -> int:
        """How many inputs have an outcome, which is also the index of the next."""
        return len(self.results) + len(self.failures)


class _Task(Protocol):
    base: str
    pool: str
    job: Job | None
    retry: Retry | None
    timeout_s: float | None
    errors: ErrorRegistry
    presence: Presence

    @property
    def result(self) -> Codec[Any]: ...

    @property
    def inputs(self) -> Codec[list[Any]]: ...
    def call(self, arguments: dict[str, object], key: str = "") -> Coro[object]: ...
    def as_step(self, function: Callable[..., object], given: Arguments) -> StepCall: ...


class Chunks(WorkflowDefinition[..., Outcomes[Any]]):
    """The workflow that runs a chunk: it calls `task` with each input in a list as its `parameter`."""

    kind = "task"

    def __init__(self, task: _Task, version: int, parameter: str) -> None:
        async def chunk(inputs: list[Any]) -> Outcomes[Any]:
            return await self._work(inputs)

        result: Any = task.result.type
        chunk.__annotations__ = {"inputs": task.inputs.type, "return": Outcomes[result]}
        super().__init__(task.base, chunk, version)
        self.pool: str = task.pool
        self.presence: Presence = task.presence
        self._task, self._parameter = task, parameter
        retry = task.retry or Retry()
        self._retry = msgspec.structs.replace(retry, attempts=retry.attempts or _ATTEMPTS)
        self.shares_commits: bool = self._retry.attempts != 1 and task.job is None
        self._read_slice = codec_for(tuple[list[result], bool]).decode

    def failed_inputs(self, value: Outcomes[Any]) -> int:
        return len(value.failures)

    async def _work(self, inputs: list[object]) -> Outcomes[Any]:
        task = self._task
        done = Outcomes[Any]([], {})
        size = 0
        in_slices = task.job is not None
        raised: _Raised = {}
        one = partial(self._call, done, raised)
        while (at := done.count) < len(inputs):
            if size > _MAX_BYTES:
                done.failures[at] = Cause.of(task.errors.to_failure(_no_room(task.base)))
            elif in_slices:
                encoded = await self._try_slice(inputs, at, raised)
                results, in_slices = self._read_slice(encoded) if encoded else ([], False)
                done.results += results
                size += len(encoded)
            else:
                given = Arguments((), {self._parameter: inputs[at]})
                try:
                    done.results.append(await self._step(f"input {at}", one, given, retry=self._retry))
                    size += len(task.result.encode_unchecked(done.results[-1]))
                except Exception as error:  # noqa: BLE001 - it is the outcome of this input
                    cause = Cause.of(task.errors.to_failure_with_traceback(error))
                    if len(done.failures) >= _MAX_TRACEBACKS:
                        cause = msgspec.structs.replace(cause, traceback="")
                    done.failures[at] = cause
                    in_slices = task.job is not None
        return done

    def _step(
        self, key: str, function: Callable[..., object], given: Arguments, **changes: object
    ) -> Coro[Any]:
        """Return a step that has the options of the task, with `changes` to them."""
        call = msgspec.structs.replace(
            self._task.as_step(function, given), digests=(key.encode(),), **changes
        )
        return body_here("a chunk").perform(call)

    async def _try_slice(self, inputs: list[object], first: int, raised: _Raised) -> bytes:
        """Run the inputs from index `first` on as a slice. Return the worker's reply, or `b""` on failure."""
        task = self._task
        given = Arguments((task.inputs.encode(inputs[first:]), first), {})
        timeout_s = task.timeout_s
        try:
            encoded: bytes = await self._step(
                f"slice {first}",
                partial(self._slice, raised),
                given,
                name=f"slice of {task.base}",
                result=_BYTES,
                retry=_ONCE,
                timeout_s=timeout_s and timeout_s + SLICE_S,
            )
        except Exception:  # noqa: BLE001 - steps of their own show which input is to blame
            return b""
        return encoded

    async def _slice(self, raised: _Raised, inputs: bytes, first: int) -> bytes:
        """Return the results of a slice, and whether the next input may begin another slice."""
        workers = current().bindings[Workers]
        job = self._task.job
        if job is None or not workers.size or self._retry.attempts == 1:
            return b""
        results, error = await workers.run_slice(job, inputs, worker_step(_key()), first)
        if error is not None:
            raised[first + len(results)] = error
        return combined(results, lambda parts: (parts, error is None))

    async def _call(self, done: Outcomes[Any], raised: _Raised, /, **arguments: object) -> object:
        at = done.count
        if at in raised:
            raise raised.pop(at)
        result = await self._task.call(arguments, "" if self._task.job is None else f"{_key()}-{at}")
        try:
            self._task.result.encode(result)  # Otherwise the step would park the whole chunk.
        except UNENCODABLE as error:
            raise InvalidArgument(f"the result of the task {self.name} cannot be stored: {error}") from error
        return result


def _key() -> str:
    """Return the prefix of `step_key()` for this chunk, so an input has one key in or out of a slice."""
    run = step_here("a chunk").run.record
    return salted(f"{run.path}/{run.progress.generation}", run)


def _no_room(task: str) -> TooLarge:
    return TooLarge(
        f"{task} was not called with this input: the results of its chunk already take {_MAX_BYTES >> 20} "
        "MiB",
        hint="map it again with a smaller chunk=, or write large results to files",
    )
