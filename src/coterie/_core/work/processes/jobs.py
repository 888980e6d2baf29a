"""What a node and its worker processes say to each other. Code travels by name, never by pickle."""

from __future__ import annotations

import inspect
import struct
import sys
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from ...errors import InvalidConfiguration, Outcome
from ...kernel.error_registry import ErrorRegistry
from ...kernel.synchronous import Presence
from ...ports.codec import Codec
from ...ports.context import Metadata, RunInfo

__all__ = [
    "JOBS",
    "MAX_BYTES",
    "NUMBER",
    "SLICE_S",
    "Job",
    "JobReply",
    "JobRequest",
    "WorkerProgram",
    "WorkerStep",
    "framed",
]

MAX_BYTES = 16 * 1024 * 1024
"""Of the arguments of a call, and of its result."""
NUMBER = struct.Struct("!i")
SLICE_S = 1.0
"""After this time, a worker begins no further input of a slice."""


class _Declared(Protocol):
    name: str
    arguments: Codec[Any]
    result: Codec[Any]
    errors: ErrorRegistry
    presence: Presence
    timeout_s: float | None

    @property
    def inputs(self) -> Codec[list[Any]]: ...


class Job:
    """A function that worker processes can call. Importing `module` declares it there too."""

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
        self.function = function
        self.memory_mb = memory_mb
        self.id: str = ""
        self.keeps_workers: bool = False
        """Whether idle workers stay, because it takes long to prepare one."""

    def register(self, app: str) -> None:
        """Let a worker find it."""
        self.id = f"{app}/{self.declared.name}"
        JOBS[self.id] = self


JOBS: dict[str, Job] = {}
"""All that this process has imported, by id."""


class WorkerProgram(msgspec.Struct, frozen=True):
    """What a template has to import."""

    path: list[str]
    modules: dict[str, str]
    """Their files, by name, in the order in which to import them."""
    node: str = ""
    log_level: str = ""
    log_format: str = "text"


class WorkerStep(msgspec.Struct, frozen=True, array_like=True):
    """What a worker knows of the step that it works for."""

    step_key: str
    run_info: RunInfo


class JobRequest(msgspec.Struct, frozen=True, array_like=True):
    """A call."""

    job: str
    arguments: bytes
    step: WorkerStep | None
    """None for `task.local` outside of any step."""
    node: str
    metadata: Metadata
    """The trace context, the principal and the request id of the caller."""
    first: int | None = None
    """If `arguments` is a slice of a chunk, the position of its first input. The reply then has the results
    of as many inputs as there was time for, and False if it stopped at one that raised or took too long."""


class JobReply(msgspec.Struct, frozen=True, array_like=True):
    """How a call has ended."""

    value: bytes
    """Its result, or the detail of its error."""
    failure: tuple[str, str, str, Outcome, str] | None = None
    """The code, message, hint, outcome and traceback of its error."""
    is_last: bool = False
    """Whether the worker is unfit for another call."""
    is_question: bool = False
    """Whether the call goes on, and waits for the node's answer to `value`. See `ask_node`."""


def framed(message: object) -> bytes:
    """Encode a message, with its length in front."""
    encoded = msgspec.msgpack.encode(message)
    return NUMBER.pack(len(encoded)) + encoded
