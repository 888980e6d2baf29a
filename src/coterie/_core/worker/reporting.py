"""Reports final errors, which no retry will fix, to the log and to the app's failure hooks."""

import asyncio
import inspect
import logging

from ..effects.error_registry import cut_traceback
from ..errors import RemoteError
from ..kernel.runtime import Runtime
from ..ports.context import CURRENT, Call, Isolated, Metadata
from ..runs.causes import clipped
from ..runs.exceptions import MustPark
from ..runs.ready_queues import EXTERNAL
from ..runs.state import RunRecord, Status
from ..tasks.declarations import FailureHooks
from ..telemetry.logs import count_error, logged_as, redact

_log = logging.getLogger("coterie.workflows")

_HOOK_TIMEOUT_S = 10.0


def format_error(error: BaseException) -> str:
    """Format an error for logs and records, with secrets redacted and long messages truncated."""
    if isinstance(error, RemoteError) and error.type_name:
        text = f"{error.type_name}: {error.message}"
    elif isinstance(error, MustPark):
        text = str(error)
    else:
        text = f"{type(error).__name__}: {error}"
    return clipped(redact(text))


async def report_failure(
    runtime: Runtime, run: RunRecord, attempt: int, text: str, error: BaseException
) -> None:
    """Log `text` as an error with the traceback of `error`, and call the hooks. This never raises."""

    async def report() -> None:
        CURRENT.set(
            Call(runtime.name, runtime.bindings, metadata=Metadata(run.request.context), run=run.path)
        )
        if run.routing.pool == EXTERNAL and run.status is not Status.PARKED:
            count_error(_log, text, error)  # The program that has executed the task has logged its error.
        elif logged_as(error) is None:
            _log.error("%s", text, exc_info=error)
        else:
            _log.error("%s", text)
        for hook in runtime.app.state(FailureHooks):
            try:
                async with asyncio.timeout(_HOOK_TIMEOUT_S):
                    result = hook(error, run.info(attempt))
                    if inspect.isawaitable(result):
                        await result
            except Exception:  # noqa: BLE001 - a broken hook must not keep the run from ending
                _log.exception("an on_failure hook raised an exception for %s", run.path)

    cut_traceback(error)
    await Isolated(report())
