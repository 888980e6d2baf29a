"""Celery in a Django project: the settings declare the worker, and `.delay()` joins the open transaction."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cache, partial
from typing import Any, cast

from celery import signals
from celery._state import _get_active_apps
from celery.app.utils import find_app
from celery.result import AsyncResult, GroupResult
from django.db import close_old_connections, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from coterie._core.concurrency.native import is_under_gevent
from coterie._core.sql.connector import raising_unavailable
from coterie.celery.broker import IS_BEAT
from coterie.celery.messages import CeleryMessage
from coterie.celery.options import is_coterie_url
from coterie.celery.worker import WorkerBroker
from coterie.errors import InvalidArgument, InvalidConfiguration, Unavailable

from .connections import (
    close_with_thread,
    discard,
    in_any_transaction,
    in_test_case,
    in_transaction,
    is_testing,
)
from .framework import django_of
from .joining import with_open_transaction
from .project import app, db
from .tables import DjangoTables


class _Uncommitted(threading.local):
    """The ids of the most recent tasks that this thread has sent within its open transaction."""

    def __init__(self) -> None:
        self.ids: deque[str] = deque(maxlen=10_000)

    def add(self, message: CeleryMessage, connection: BaseDatabaseWrapper) -> None:
        if connection.in_atomic_block:
            self.ids.append(message.task_id)
            if not in_test_case(connection):
                connection.on_commit(self.ids.clear)


_uncommitted = _Uncommitted()


@cache
def _brief_connections() -> threading.Semaphore:
    """Return the limit on connections that greenlets open only to send. gevent may patch after the import."""
    return threading.Semaphore(4)


class _DjangoWorker(WorkerBroker):
    is_transactional = True

    def check_engine(self) -> None:
        """Accept a URL without an engine, because Django's database has a record of it."""

    def send(self, message: CeleryMessage, *, is_repeated: bool = False) -> None:
        task = self.celery.tasks.get(message.task)
        if not getattr(task, "coterie_transactional", True) and not is_testing():
            super().send(message)
            return
        joined = cast("DjangoTables", with_open_transaction(django_of(app).databases))
        connection = connections[joined.name]
        if threading.current_thread() is not threading.main_thread():
            close_with_thread(connection)
        if in_transaction(connection):
            self._insert(joined, message)
            _uncommitted.add(message, connection)
            return
        initialized = connections.all(initialized_only=True)
        if without_outbox := [
            each for each in initialized if each.in_atomic_block and not in_test_case(each)
        ]:
            self._send_after_commits(message, without_outbox, is_repeated=is_repeated)
            return
        with ExitStack() as stack:
            if IS_BEAT.get():
                # Jobs may be hours apart, and a connection that the network has dropped would hang beat.
                _disconnect(connection)
                stack.callback(_disconnect, connection)
            elif connection.connection is not None:
                # Django replaces a lost connection only between requests, and a command has none.
                with suppress(Unavailable):
                    self._commit(message, is_repeated=is_repeated)
                    return
                is_repeated = True
            elif is_under_gevent():  # Hundreds of greenlets must not each keep a connection only to send.
                stack.enter_context(_brief_connections())
                stack.callback(connection.close)
            self._commit(message, is_repeated=is_repeated)

    def _send_after_commits(
        self, message: CeleryMessage, pending: list[BaseDatabaseWrapper], *, is_repeated: bool
    ) -> None:
        def on_commit(connection: BaseDatabaseWrapper) -> None:
            pending.remove(connection)
            if not pending:
                self.send(message, is_repeated=is_repeated)

        for connection in pending:
            _uncommitted.add(message, connection)
            connection.on_commit(partial(on_commit, connection))

    def _commit(self, message: CeleryMessage, *, is_repeated: bool) -> None:
        with raising_unavailable(partial(discard, connections[db.name])), ExitStack() as stack:
            # `db.start` would refuse to ignore the open transaction of another database.
            if in_any_transaction():
                stack.enter_context(transaction.atomic(db.name))
            self._insert(db, message, is_repeated=is_repeated)

    def _insert(self, into: DjangoTables, message: CeleryMessage, *, is_repeated: bool = False) -> None:
        if message.has_new_run_id and not is_repeated:
            into._start_with_new_id(None, self.starter(message), message)
        else:
            into.start(self.starter(message), message)

    def call_on_sender_thread[R](self, work: Callable[[], R]) -> R:
        close_old_connections()  # As Django does around a request.
        try:
            return work()
        finally:
            close_old_connections()

    def close_connections(self) -> None:
        for connection in connections.all(initialized_only=True):
            _disconnect(connection)


def _disconnect(connection: BaseDatabaseWrapper) -> None:
    connection.close()
    if connection.settings_dict["OPTIONS"].get("pool"):
        connection.close_pool()  # type: ignore[attr-defined]


def _keep_no_connections(**_: object) -> None:
    """Turn `CONN_MAX_AGE` off for beat's thread. A dropped connection would hang django-celery-beat."""
    for connection in connections.all():
        connection.settings_dict = {**connection.settings_dict, "CONN_MAX_AGE": 0}
        connection.close()


def find_celery_app(target: str) -> Any:
    """Return the Celery app at `target`, which has the same form as for `celery -A`.

    If `target` is empty, return the project's Celery app, or None if it has not been imported yet.
    """
    if target:
        return find_app(target)
    apps = [each for each in _get_active_apps() if each.main != "default"]
    # CELERY_BROKER_URL in the environment also applies to the unconfigured apps of libraries.
    apps = list(filter(_is_configured, apps)) or apps
    if len(apps) > 1:  # Only then, because reading an app's settings runs its `on_after_configure` hooks.
        apps = list(filter(_names_our_broker, apps))
    if len(apps) > 1:
        raise InvalidConfiguration(
            f"the project has several Celery apps: {', '.join(sorted(str(each.main) for each in apps))}",
            hint='name the one that you give to `celery -A`, in the setting COTERIE_CELERY = "mysite"',
        )
    return next(iter(apps), None)


def _names_our_broker(celery: Any) -> bool:
    return is_coterie_url(celery.conf.broker_url or "")


def _is_configured(celery: Any) -> bool:
    # Celery has no public way to ask this without loading the settings.
    return bool(celery._config_source or celery._preconf.get("broker_url") or celery.configured)


def declare_worker(celery: Any) -> None:
    """Make the project's Coterie app the broker of a Celery app."""
    _DjangoWorker(app, celery)
    signals.beat_init.connect(_keep_no_connections)
    # Celery has no hook before a wait, but it creates each result from these classes of the app.
    celery.AsyncResult = celery.subclass_with_self(_AsyncResult, "AsyncResult", reverse="AsyncResult")
    celery.GroupResult = celery.subclass_with_self(_GroupResult, "GroupResult", reverse="GroupResult")


class _AsyncResult(AsyncResult):  # type: ignore[misc]
    def get(self, *args: object, **options: object) -> object:
        _check_committed(self)
        return super().get(*args, **options)

    wait = get


class _GroupResult(GroupResult):  # type: ignore[misc]
    def join_native(self, *args: object, **options: object) -> object:
        _check_committed(self)
        return super().join_native(*args, **options)


def _check_committed(result: object) -> None:
    is_open = _uncommitted.ids and in_any_transaction()
    if is_open and not set(_awaited_task_ids(result)).isdisjoint(_uncommitted.ids):
        raise InvalidArgument(
            "this task begins only when the open transaction commits, so waiting for it would never end",
            hint="wait after the end of atomic(); ATOMIC_REQUESTS and the admin open one for you",
        )


def _awaited_task_ids(result: Any) -> Iterator[str]:
    """Yield the ids of the tasks that must finish before a result is ready."""
    while result is not None:
        yield getattr(result, "id", "")
        for member in getattr(result, "results", ()):
            yield from _awaited_task_ids(member)
        result = result.parent
