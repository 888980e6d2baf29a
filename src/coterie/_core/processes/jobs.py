"""The messages between a node and its worker processes. Functions are sent by name, never pickled."""

import inspect
import signal
import struct
import sys
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol

import msgspec

from ..codec import Codec
from ..concurrency.synchronous import Presence
from ..effects.error_registry import ErrorRegistry
from ..effects.selection import ErrorClasses
from ..errors import InvalidConfiguration, Outcome
from ..ports.context import Metadata, RunInfo

DUMP_SIGNAL = signal.SIGURG
"""Makes a worker write its stack. If a task has replaced the handler, this signal is still harmless."""
MAX_BYTES = 16 * 1024 * 1024
"""The size limit for the arguments of a call, and for its result."""
NUMBER = struct.Struct("!i")
SLICE_S = 1.0
"""A worker stops taking further inputs from a slice after this many seconds."""


class _Declared(Protocol):
    name: str
    errors: ErrorRegistry
    presence: Presence
    repeatable: bool
    timeout_s: float | None

    @property
    def arguments(self) -> Codec[Any]: ...

    @property
    def result(self) -> Codec[Any]: ...

    @property
    def inputs(self) -> Codec[list[Any]]: ...

    def call_here(self, arguments: dict[str, object]) -> object: ...


class Job:
    """A function that worker processes can call. A worker declares the same job by importing `module`."""

    def __init__(self, declared: _Declared, function: Callable[..., object], memory_mb: int) -> None:
        inner = inspect.unwrap(function)
        self.module: str = getattr(inner, "__module__", "")
        file = getattr(sys.modules.get(self.module), "__file__", None)
        if "<" in inner.__qualname__ or not file:
            raise InvalidConfiguration(
                f"a worker process could not import the task {declared.name}",
                hint="define it at the top level of a module",
            )
        self.file: str = file
        self.declared = declared
        self.memory_mb = memory_mb
        self.id: str = ""

    def register(self, app: str) -> None:
        """Add this job to `JOBS`, where a worker looks it up."""
        self.id = f"{app}/{self.declared.name}"
        JOBS[self.id] = self


JOBS: dict[str, Job] = {}
"""All jobs that this process has registered, by id."""
RUNNING_JOB: ContextVar[Job | None] = ContextVar("coterie_running_job", default=None)
"""In a worker, the job that the running code belongs to."""


class WorkerProgram(msgspec.Struct, frozen=True):
    """The modules that a template process must import, and its logging settings."""

    path: list[str]
    modules: dict[str, str]
    """The file of each module, by module name, in import order."""
    node: str = ""
    log_level: str = ""
    log_format: str = "text"


class WorkerStep(msgspec.Struct, frozen=True, array_like=True):
    """The information that a worker has about the step on whose behalf it runs."""

    step_key: str
    run_info: RunInfo
    path: str
    """The name of the run in log records."""
    is_first_attempt: bool = False
    """Whether it is certain that the step has not run before."""


class JobRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to a worker to call a job's function."""

    job: str
    arguments: bytes
    step: WorkerStep | None
    """None when `task.local` is called outside any step."""
    node: str
    metadata: Metadata
    """The trace context, the principal and the request id of the caller."""
    first: int | None = None
    """The index of the first input, if `arguments` is a slice of a chunk.

    The reply's value is then a `SliceReply`.
    """


class JobReply(msgspec.Struct, frozen=True, array_like=True):
    """A worker's message to the node: the outcome of a call."""

    value: bytes
    """The call's result, or the detail of its error."""
    failure: tuple[str, str, str, Outcome, str] | None = None
    """The code, message, hint, outcome and traceback of the call's error."""
    is_last: bool = False
    """Whether the worker must not be reused for another call."""
    preserved: bytes = b""
    """The result of `preserve_error` for the call's error."""
    classes: ErrorClasses = []
    """The classes by which `Retry` selects the call's error."""


class SliceReply(msgspec.Struct, frozen=True, array_like=True):
    """The encoded results of as many inputs of a slice as there was time for."""

    results: list[bytes]
    failed: JobReply | None = None
    """The outcome of the next input, if that raised or took too long."""


def framed(message: object) -> bytes:
    """Encode a message with a length prefix."""
    encoded = msgspec.msgpack.encode(message)
    return NUMBER.pack(len(encoded)) + encoded
