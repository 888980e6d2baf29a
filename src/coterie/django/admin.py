"""Shows runs and schedules in Django's admin, under Django's permissions.

The data is in the engine, not in SQL tables. The proxy models `Run` and `Schedule` exist only to provide
permissions and entries in the admin's menu.

Django imports this module in every process, so each page imports the operator's queries when it is served.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

import msgspec
from django.contrib import admin, messages
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie._core.runs import control
from coterie._core.runs.client import Runs
from coterie._core.runs.fork import fork
from coterie._core.runs.state import PENDING, Status
from coterie._core.tasks.recovery import retry
from coterie.errors import CoterieError, NotFound

from .models import Run, Schedule
from .project import app

__all__ = ["RunAdmin", "ScheduleAdmin"]

_ROWS = 100
_ACTIONS: dict[str, Callable[[Runs, str], Awaitable[object]]] = {
    "retry": retry,
    "fork": fork,
    "cancel": control.cancel,
}
_DONE = {
    "retry": "The run is being retried.",
    "fork": "A new run has started.",
    "cancel": "The run is being cancelled.",
}
_TIMES = ("started", "due", "ended", "next", "at")


class _EngineAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """An admin page whose rows come from the engine. It omits the standard views, which query the table."""

    def get_urls(self) -> list[URLPattern]:
        name = f"{self.opts.app_label}_{self.opts.model_name}_changelist"
        return [path("", self.admin_site.admin_view(self._page), name=name)]

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def content(self, request: HttpRequest) -> tuple[str, dict[str, Any]] | HttpResponse:
        """Return the name of a template with its context, or a response."""
        raise NotImplementedError

    def _page(self, request: HttpRequest) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        status = 200
        try:
            content = self.content(request)
        except NotFound as error:
            raise Http404(error.message) from error
        except CoterieError as error:
            messages.error(request, str(error))
            content, status = ("base", {}), 503
        if isinstance(content, HttpResponse):
            return content
        title = str(self.opts.verbose_name_plural).capitalize()
        context = {**self.admin_site.each_context(request), "opts": self.opts, "title": title, **content[1]}
        return TemplateResponse(request, f"admin/coterie/{content[0]}.html", context, status=status)


@admin.register(Run)
class RunAdmin(_EngineAdmin):
    """Lists runs and shows their details. The change permission allows retrying, forking and cancelling."""

    def content(self, request: HttpRequest) -> tuple[str, dict[str, Any]] | HttpResponse:
        from coterie._ops.admin.runs import show_run

        if not (run := request.GET.get("run")):
            return "runs", self._list(request)
        if request.method == "POST":
            self._act(request, run, request.POST.get("action", ""))
            return HttpResponseRedirect(request.get_full_path())
        detail = _ask(show_run, run)
        actions = [each.action for each in detail.choices if each.action in _ACTIONS]
        if detail.status in {*PENDING, Status.RUNNING}:
            actions.append("cancel")
        actions = actions if self.has_change_permission(request) else []
        return "run", {"title": run, "run": _for_template(detail), "actions": actions}

    def _list(self, request: HttpRequest) -> dict[str, Any]:
        from coterie._ops.admin.runs import list_runs

        chosen, search = request.GET.get("status", ""), request.GET.get("q", "")
        statuses = tuple(each for each in Status if each == chosen) or tuple(Status)
        found = _ask(list_runs, statuses=statuses, search=search, limit=_ROWS)
        runs = [_for_template(each) for each in found.runs]
        return {
            "runs": runs,
            "more": found.more,
            "statuses": [*map(str, Status)],
            "chosen": chosen,
            "search": search,
        }

    def _act(self, request: HttpRequest, run: str, action: str) -> None:
        if action not in _ACTIONS or not self.has_change_permission(request):
            raise PermissionDenied
        try:
            has_changed = _ask(lambda runtime: _ACTIONS[action](runtime.bindings[Runs], run))
        except CoterieError as error:
            messages.error(request, str(error))
            return
        if not has_changed:
            messages.warning(request, f"The run has changed meanwhile, so there was nothing to {action}.")
            return
        messages.success(request, _DONE[action])
        LogEntry.objects.create(
            user_id=request.user.pk,
            content_type=get_content_type_for_model(self.model),
            object_repr=run[:200],
            action_flag=CHANGE,
            change_message=action,
        )


@admin.register(Schedule)
class ScheduleAdmin(_EngineAdmin):
    """Lists the app's schedules."""

    def content(self, request: HttpRequest) -> tuple[str, dict[str, Any]]:
        from coterie._ops.admin.schedules import schedules

        own = [_for_template(each) | {"last": each.history[-1:]} for each in _ask(schedules).schedules]
        return "schedules", {"schedules": own}


def _ask(query: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Run an admin query, whose first parameter is a `Runtime`, and block until its result is ready."""

    async def ask() -> Any:
        if (runs := current().bindings.get(Runs)) is None:
            raise NotFound("the project declares no tasks")
        runtime: Runtime = runs.runtime
        return await query(runtime, *args, **options)

    blocking: Callable[[], Any] = app.sync(ask)
    return blocking()


def _for_template(row: msgspec.Struct) -> dict[str, Any]:
    """Return a row's fields for a template, with times as datetimes for display in the user's time zone."""
    fields = msgspec.structs.asdict(row)
    return fields | {name: datetime.fromtimestamp(fields[name], UTC) for name in _TIMES if fields.get(name)}
