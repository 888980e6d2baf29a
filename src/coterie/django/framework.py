"""Django's answers to what the core asks of a web framework."""

import os
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.utils.module_loading import autodiscover_modules

from coterie import App, Workflow
from coterie._core.concurrency.synchronous.framework import Framework
from coterie._core.runs.ready_queues import EXTERNAL
from coterie.errors import NotRunning

from .connections import in_any_transaction, is_testing, keep_async_connections, managed
from .joining import Database, joining

TARGET = f"{__package__}.setup"
"""The module that nodes and worker processes import to load the project."""


def django_of(app: App) -> Django:
    """Return the `Django` of an app, and make Django its framework at the first call."""
    if not isinstance(app._presence.framework, Django):
        app.lifespan(keep_async_connections)
        app.around_attempt(lambda _run: managed())
        app._presence.framework = Django(app)
    return app._presence.framework


class Django(Framework):
    """The Django project in this process, as the host of one app. A project has an app for each cell."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._after_discovery: Callable[[], None] | None = None
        """None unless a discovery is still to be done."""
        self.databases: dict[str, Database] = {}
        """The app's `DjangoTables`, by alias."""

    def enable_discovery(self, then: Callable[[], None]) -> None:
        """Let `discover` import the project's tasks, and call `then`. Only the project's own app does so."""
        self._after_discovery = then

    def discover(self) -> None:
        """Import the `tasks.py` of each installed app."""
        then = self._after_discovery
        if then is None or not apps.ready:
            return
        # A Celery worker runs Django's checks first, and they import the views. Import cycles depend on that.
        urls = getattr(settings, "ROOT_URLCONF", None)
        if "celery" in sys.modules and isinstance(urls, str) and not os.environ.get("CELERY_SKIP_CHECKS"):
            import_module(urls)
        autodiscover_modules("tasks")
        then()
        self._after_discovery = None
        self._app._presence.reconnect_when_idle()

    def before_connect(self) -> None:
        if self._after_discovery is None:
            return
        pools = {task._definition.pool for task in self._app.declared(Workflow).values()}
        if pools != {EXTERNAL}:  # `revoke()` and `celery inspect` import no tasks.
            self.discover()

    def check_engine(self) -> None:
        if is_testing():
            raise NotRunning(
                "a test must not reach the configured engine",
                hint="give it a cluster with coterie.django.testing.running_cluster(), and use .sync or "
                "db.start",
            )

    def is_in_transaction(self) -> bool:
        return in_any_transaction()

    def joining(self, method: object) -> Callable[..., object] | None:
        return joining(self._app, self.databases, method)

    def worker_imports(self) -> dict[str, str]:
        return {TARGET: str(Path(__file__).with_name("setup.py"))}
