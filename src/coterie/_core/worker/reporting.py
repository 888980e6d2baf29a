"""Reports final errors, which no retry will fix, to the log and to the app's failure hooks."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable

from ..kernel.runtime import Runtime
from ..ports.context import CURRENT, Call, Isolated, Metadata, RunInfo
from ..runs.state import RunHead
from ..telemetry.logs import logged_as

__all__ = ["FailureHooks", "report_failure"]

_log = logging.getLogger("coterie.workflows")

_HOOK_TIMEOUT_S = 10.0


class FailureHooks(list[Callable[[BaseException, RunInfo], object]]):
    """The hooks that were registered with `App.on_failure`."""


async def report_failure(
    runtime: Runtime, head: RunHead, attempt: int, text: str, error: BaseException
) -> None:
    """Log `text` as an error with the traceback of `error`, and call the hooks. This never raises."""

    async def report() -> None:
        CURRENT.set(Call(runtime.name, runtime.bindings, metadata=Metadata(head.context)))
        _log.error("%s", text, exc_info=error if logged_as(error) is None else None)
        for hook in runtime.app.state(FailureHooks):
            try:
                async with asyncio.timeout(_HOOK_TIMEOUT_S):
                    if inspect.isawaitable(result := hook(error, head.info(attempt))):
                        await result
            except Exception:  # noqa: BLE001 - a broken hook must not keep the run from ending
                _log.exception("a failure hook has failed for %s", head.path)

    await Isolated(report())
