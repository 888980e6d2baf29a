"""Turns a call to a model or a tool into a workflow step. All adapters use this module."""

import warnings
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta

from coterie import Output, Retry, step
from coterie._core.codec import UNENCODABLE, canonical_digest
from coterie._core.concurrency.synchronous.plain import as_async
from coterie._core.effects import Key
from coterie._core.replay.body import body_here
from coterie._core.tasks.steps import running_step_key
from coterie.errors import CoterieError, FinalError

_TRANSIENT_STATUSES = frozenset({408, 409, 429})
_SERVER_ERROR = 500


@dataclass(frozen=True, kw_only=True)
class ToolOptions:
    """The options of the step in which a tool runs. See `coterie.step`."""

    undo: Callable[..., object] | None = None
    """A function that undoes the tool's effect if the run later fails or is cancelled.

    It receives the tool's arguments as keywords. It is also called if the tool itself failed, so it must be
    correct even if the tool had no effect.
    """
    retry: Retry | None = None
    timeout_s: float | timedelta | None = None
    """How long each attempt may take."""


def is_transient(status: int) -> bool:
    """Return whether a request that a provider rejected with this HTTP status may succeed later."""
    return status in _TRANSIENT_STATUSES or status >= _SERVER_ERROR


async def record(
    work: Callable[[], Awaitable[str]],
    *,
    name: str,
    key: Key,
    options: ToolOptions,
    is_final: Callable[[Exception], bool],
    arguments: Mapping[str, object] = {},
    context: object = None,
    interruptible: bool = False,
) -> str:
    """Call `work` as a step, and return the JSON that it produces. `arguments` are passed to the undo.

    An error for which `is_final` returns true is not retried.

    `context` is the user's object that a tool shares with the body. If the call changes it, the run is
    parked, because a replay would lose the change. That happens after the step is recorded, and the change
    itself is not recorded, so a retry of the run continues without calling the tool again.
    """
    has_changed_context = False

    async def attempt() -> str:
        nonlocal has_changed_context
        before = _digest_if_plain(context)
        try:
            return await work()
        except CoterieError:
            raise
        except Exception as error:
            if is_final(error):
                raise FinalError(error) from error
            raise
        finally:
            if before is not None and _digest_if_plain(context) != before:
                has_changed_context = True

    try:
        return await step(
            attempt,
            name=name,
            key=key,
            undo=None if options.undo is None else _with_arguments(options.undo, arguments),
            retry=options.retry,
            timeout_s=options.timeout_s,
            interruptible=interruptible,
        )
    finally:
        if has_changed_context:
            await body_here("a tool").refuse(
                f"the agent's context (a {type(context).__name__}) changed during the step {name!r}. A "
                "replay skips the tool, and would lose the change. Let the tool return its findings instead, "
                "and retry the run: it continues with the tool's recorded result, and without the change"
            )


def _digest_if_plain(context: object) -> bytes | None:
    """Return a digest of a plain value, or None for anything else, such as an object that holds a client."""
    try:
        return canonical_digest(context)
    except UNENCODABLE:
        return None


def _with_arguments(
    function: Callable[..., object], arguments: Mapping[str, object]
) -> Callable[[], Awaitable[None]]:
    """Bind `arguments` to a function. Unlike with `partial`, the arguments need not be plain values."""

    async def call() -> None:
        await as_async(function)(**arguments)

    return call


def warn_of_unknown_tools(options: Mapping[str, ToolOptions], names: Iterable[str]) -> None:
    """Warn about options that match no tool. With a misspelled tool name, an undo would never run."""
    unknown = sorted(options.keys() - set(names))
    if unknown:
        warnings.warn(f"there are options for {unknown[0]!r}, but the agent has no such tool", stacklevel=3)


async def write_token(output: Output[str], text: str) -> None:
    """Write a chunk of a model's response to `output`, unless the agent is running outside of any run."""
    if text and running_step_key():
        await output.write(text)
