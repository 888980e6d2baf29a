"""The admin's actions on runs and queues.

An action on many runs is confirmed first. Each request then changes one chunk, and returns the form for the
next, so no request outlasts a web server's timeout. `bulk.js` submits those forms.
"""

import shlex
from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import msgspec
from django.contrib import messages
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect

from coterie._core.kernel.runtime import Runtime
from coterie._core.tasks.bulk import ChangedRuns
from coterie._core.telemetry.audit import AUDIT_LOGGER, log_line, outcome_of
from coterie._core.telemetry.logs import redact
from coterie._ops.admin.queues import pause_queue, resume_queue
from coterie._ops.admin.registry import TRAIL, Trail, endpoint_of
from coterie._ops.admin.run_changes import cancel_runs, delete_runs, fork_runs, reschedule_runs, retry_runs
from coterie._ops.admin.runs import Paths
from coterie.errors import Conflict, CoterieError, InvalidArgument

from .admin_pages import Page, ask, conditions_of, filter_of, may
from .models import Run
from .project import app

_CHUNK = 200
_MAX_NOTES = 5
_ON_QUEUES = {"pause": pause_queue, "resume": resume_queue}
_ON_RUNS: dict[str, Callable[..., Awaitable[ChangedRuns]]] = {
    "retry": retry_runs,
    "fork": fork_runs,
    "reschedule": reschedule_runs,
    "cancel": cancel_runs,
    "delete": delete_runs,
}
_DONE = {"retry": "The run is being retried.", "reschedule": "The run is due now."}
"""The actions that change one run without a question."""


class _Progress(msgspec.Struct):
    """How far an action has come. The form carries it from one request to the next."""

    total: int
    changed: int = 0
    unchanged: int = 0
    refused: int = 0
    refusal: str = ""
    notes: list[str] = []
    after: str = ""
    pinned: dict[str, str] = {}
    """The arguments that keep the action to the runs that the question has counted."""
    forks: list[str] = []
    """The first of the new runs."""

    @property
    def visited(self) -> int:
        return self.changed + self.unchanged + self.refused


def act(request: HttpRequest) -> Page | HttpResponse:
    """Handle the POST of a Django admin action on a queue, on one run, or on the selected runs."""
    action = request.POST.get("action", "")
    if not may(request, action):
        raise PermissionDenied
    run = request.GET.get("run")
    selected = tuple(request.POST.getlist("_selected_action"))
    try:
        if action in _ON_QUEUES:
            queue = {"name": request.POST.get("queue", "")}
            messages.success(request, _audited(request, _ON_QUEUES[action], queue, Trail()))
        elif action not in _ON_RUNS:
            raise PermissionDenied
        elif run and action in _DONE:
            _change_one(request, action, run)
        elif run:
            return _bulk_page(request, action, (run,))
        elif request.POST.get("select_across") == "1":
            return _bulk_page(request, action, ())
        elif selected:
            return _bulk_page(request, action, selected)
        else:
            messages.warning(request, "Select some runs first. Nothing has been changed.")
    except CoterieError as error:
        messages.error(request, str(error))
    return HttpResponseRedirect(request.get_full_path())


def _change_one(request: HttpRequest, action: str, run: str) -> None:
    outcome = _audited(request, _ON_RUNS[action], {"paths": (run,)}, Trail())
    if outcome.refused:
        refusal = outcome.refused[run]
        messages.error(request, "; ".join(filter(None, (refusal.message, refusal.hint))))
    elif outcome.changed:
        messages.success(request, _DONE[action])
    else:
        messages.warning(request, f"The run has changed meanwhile, so there was nothing to {action}.")
    for note in outcome.notes:
        messages.warning(request, note)


def _bulk_page(request: HttpRequest, action: str, paths: Paths) -> Page:
    """Ask for confirmation, or change the next chunk. Without `paths`, the filter selects the runs."""
    endpoint = endpoint_of(_ON_RUNS[action])
    conditions = conditions_of(request)
    selection: dict[str, Any] = {"paths": paths}
    if not paths:
        selection = filter_of(conditions) or {"all_": True}
    if "progress" in request.POST:
        try:
            progress = msgspec.json.decode(request.POST["progress"], type=_Progress)
        except msgspec.DecodeError as error:
            raise BadRequest from error
        state = _change_chunk(request, action, selection, progress)
        if state == "asking":
            progress = _question(action, selection)
    else:
        state = "asking"
        progress = _question(action, selection)
    context = {
        "title": f"{action.capitalize()} runs",
        "action": action,
        "state": state,
        "paths": paths,
        "conditions": conditions,
        "query": urlencode(conditions),
        "consequence": endpoint.consequence,
        "chunk": len(paths) or _CHUNK,
        "progress": progress,
        "encoded_progress": msgspec.json.encode(progress).decode(),
        "report": endpoint.report({}, f"{progress.changed:,} of {progress.total:,}"),
    }
    return Page("bulk", context)


def _question(action: str, selection: dict[str, Any]) -> _Progress:
    """Count the selected runs, and note the period that the count covers."""
    endpoint = endpoint_of(_ON_RUNS[action])
    given = msgspec.structs.asdict(endpoint.arguments(**selection))
    pinned = ask(endpoint.pinned, SimpleNamespace(**given))
    total = int(pinned.pop("expect"))
    return _Progress(total, pinned={name: str(value) for name, value in pinned.items()})


def _change_chunk(request: HttpRequest, action: str, selection: dict[str, Any], progress: _Progress) -> str:
    """Change some runs and update `progress`. Return `working`, `interrupted`, `finished` or `asking`."""
    arguments = {**selection, "shown": progress.pinned.get("shown", "")}
    if "paths" not in selection:
        arguments |= {"limit": _CHUNK, "after": progress.after, "expect": progress.total - progress.visited}
        arguments |= {name: progress.pinned.get(name, "") for name in ("since", "until")}
    trail = Trail()
    try:
        outcome = _audited(request, _ON_RUNS[action], arguments, trail)
    except InvalidArgument:
        raise
    except CoterieError as error:
        messages.error(request, str(error))
        return "asking" if isinstance(error, Conflict) and not progress.visited else "interrupted"
    finally:
        progress.changed += trail.count or 0
    if action == "fork":
        progress.forks = [*progress.forks, *outcome.changed][:_MAX_NOTES]
    progress.unchanged += len(outcome.left)
    progress.refused += len(outcome.refused)
    for refusal in outcome.refused.values():
        progress.refusal = redact(refusal.message)
    progress.notes = list(dict.fromkeys(progress.notes + outcome.notes))[:_MAX_NOTES]
    progress.after = outcome.after
    if outcome.after and progress.visited < progress.total:
        return "working"
    return "finished"


def _audited[T](
    request: HttpRequest, action: Callable[..., Awaitable[T]], arguments: Mapping[str, object], trail: Trail
) -> T:
    """Run an action. Log it to `coterie.audit` and to the admin's history, even if it fails."""

    async def run(runtime: Runtime) -> T:
        TRAIL.set(trail)
        return await action(runtime, **arguments)

    outcome = "ok"
    try:
        return ask(run)
    except BaseException as error:
        outcome = outcome_of(error)
        if trail.count:  # Only a part of the chunk has failed.
            outcome = "unknown"
        raise
    finally:
        _log(request, action, arguments, trail, outcome)


def _log(
    request: HttpRequest, action: object, arguments: Mapping[str, object], trail: Trail, outcome: str
) -> None:
    endpoint = endpoint_of(action)
    command = endpoint.command_line(app.name, arguments)
    target = redact(command.removeprefix(f"coterie {endpoint.words} {shlex.quote(app.name)} "))
    if trail.count is not None:
        target = f"count={trail.count} {target}"
    log_line(
        AUDIT_LOGGER, f"django:{request.user.get_username()}", endpoint.words, f"{app.name} {target}", outcome
    )
    LogEntry.objects.create(
        user_id=request.user.pk,
        content_type=get_content_type_for_model(Run),
        object_repr=f"{endpoint.words} {target}"[:200],
        action_flag=DELETION if action is delete_runs else CHANGE,
        change_message=f"{endpoint.words} {target}: {outcome}",
    )
