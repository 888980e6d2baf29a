"""Shows runs and schedules in Django's admin, under Django's permissions.

The data is in the engine, not in SQL tables. The proxy models `Run` and `Schedule` exist only to provide
permissions and entries in the admin's menu.

Django imports this module in every process, so the pages are imported only when one is served.
"""

from collections.abc import Mapping

import django
from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path

from coterie.errors import CoterieError, NotFound

from .models import Run, Schedule
from .project import framework


class _EngineAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """An admin page whose rows come from the engine. It omits the standard views, which query the table."""

    def get_urls(self) -> list[URLPattern]:
        name = f"{self.opts.app_label}_{self.opts.model_name}_changelist"
        return [path("", self.admin_site.admin_view(self._page), name=name)]

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: object = None) -> bool:
        return False

    def content(self, request: HttpRequest) -> tuple[str, Mapping[str, object]] | HttpResponse:
        """Return the name of a template with its context, or a response."""
        raise NotImplementedError

    def _page(self, request: HttpRequest) -> HttpResponse:
        request.current_app = self.admin_site.name
        if not self.has_view_permission(request):
            raise PermissionDenied
        status = 200
        try:
            framework.discover()
            content = self.content(request)
        except NotFound as error:
            raise Http404(error.message) from error
        except CoterieError as error:
            messages.error(request, str(error))
            content = ("base", {})
            status = 503
        if isinstance(content, HttpResponse):
            return content
        title = str(self.opts.verbose_name_plural).capitalize()
        context = {**self.admin_site.each_context(request), "opts": self.opts, "title": title, **content[1]}
        context["lists_breadcrumbs"] = django.VERSION >= (6, 1)
        return TemplateResponse(request, f"admin/coterie/{content[0]}.html", context, status=status)


@admin.register(Run)
class RunAdmin(_EngineAdmin):
    """Finds, counts and changes runs, and pauses queues."""

    def content(self, request: HttpRequest) -> tuple[str, Mapping[str, object]] | HttpResponse:
        from .admin_actions import act
        from .admin_pages import run_page, runs_page

        if request.method == "POST":
            return act(request)
        run = request.GET.get("run")
        if run:
            return run_page(request, run)
        return runs_page(request)


@admin.register(Schedule)
class ScheduleAdmin(_EngineAdmin):
    """Lists the app's schedules."""

    def content(self, request: HttpRequest) -> tuple[str, Mapping[str, object]]:
        from .admin_pages import schedules_page

        return schedules_page(request)
