"""The adapter for Django's ORM.

Each call's connection starts in autocommit mode, so `atomic` and `on_commit` behave as in production, even in
a `TestCase`.
"""

from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from asgiref.sync import SyncToAsync
from django.apps import apps
from django.conf import settings
from django.core.mail import EmailMessage
from django.core.mail.backends.locmem import EmailBackend
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.sql.compiler import SQLCompiler
from django.db.transaction import atomic
lazy from django.db.backends.postgresql.psycopg_any import IsolationLevel

from ..connection import Cursor, RemoteDatabase, TrialConnection
from ..database import BorrowedConnection, Result, check_vendor, execute_on
from ..locations import AWAITED_AT, current_location
from ..outcomes import NotTried
from ..tables import Kind
from . import Orm


class Django(Orm):
    """Implements `Orm`, which documents the methods."""

    def is_usable(self) -> bool:
        try:
            connection = connections[DEFAULT_DB_ALIAS]
            connection.cursor().close()
        except Exception:  # noqa: BLE001 - each test runner forbids it with an error of its own
            return False
        return not connection.needs_rollback

    @contextmanager
    def borrow(self, source: None) -> Generator[BorrowedConnection]:
        if not self.is_usable():
            raise NotTried("its test cannot use Django's database here")
        connection = connections[DEFAULT_DB_ALIAS]
        check_vendor(connection.vendor)
        execute = partial(execute_on, connection.create_cursor)
        # `assertNumQueries` must not count the trial's statements.
        with patch.multiple(connection, queries_log=deque(maxlen=1), execute_wrappers=[]), atomic():
            try:
                yield BorrowedConnection(connection.vendor, execute, connection.check_constraints)
            finally:
                connection.set_rollback(True)

    def upload_folders(self) -> list[Path]:
        return [Path(settings.MEDIA_ROOT)] if settings.MEDIA_ROOT else []

    def redirect(self, database: RemoteDatabase, before_message: Callable[[str], None]) -> None:
        settings.DEBUG_PROPAGATE_EXCEPTIONS = True
        _redirect_connections(database)
        _follow_async_code()
        _observe_mail(before_message)

    def kinds_of_columns(self, table: str) -> Mapping[str, Kind]:
        kinds = {}
        for model in apps.get_models():
            if model._meta.db_table.lower() == table:
                generic_keys = {getattr(each, "fk_field", "") for each in model._meta.private_fields}
                for field in model._meta.local_concrete_fields:
                    if field.name in generic_keys:
                        kinds[str(field.column)] = Kind.OTHER
                    elif field.choices:
                        kinds[str(field.column)] = Kind.CHOICE
                    elif field.get_internal_type() == "DurationField":
                        kinds[str(field.column)] = Kind.TIME
        return kinds

    def defers_task(self, name: str, app: Any) -> bool:
        if getattr(transaction.on_commit, "__module__", "") != transaction.__name__:
            return True  # The test has replaced `on_commit`, probably to call its function at once.
        is_ours = str(app.conf.broker_url).startswith("coterie") and apps.is_installed("coterie.django")
        return is_ours and bool(getattr(app.tasks.get(name), "coterie_transactional", True))


def _redirect_connections(database: RemoteDatabase) -> None:
    """Give each new thread a connection that sends its SQL to `database`."""
    originals = {each.alias: each for each in connections.all()}
    as_sql = SQLCompiler.as_sql

    def create_connection(alias: str) -> object:
        original = originals[alias]
        return type("DatabaseWrapper", (_Wrapper, type(original)), {})(original, database)

    def compile_query(compiler: SQLCompiler, *args: bool, **kwargs: bool) -> object:
        compiled = as_sql(compiler, *args, **kwargs)
        if compiler.query.select_for_update and isinstance(compiler.connection, _Wrapper):
            compiler.connection.forwarded.next_read_locks = True
        return compiled

    patch.object(connections, "create_connection", create_connection).start()
    patch.object(SQLCompiler, "as_sql", compile_query).start()


def _follow_async_code() -> None:
    """Remember where `sync_to_async` is awaited, because the async ORM runs its SQL on another stack."""
    call = SyncToAsync.__call__

    async def call_from_here(adapter: Any, /, *args: object, **kwargs: object) -> object:
        AWAITED_AT.set(current_location())
        return await call(adapter, *args, **kwargs)

    patch.object(SyncToAsync, "__call__", call_from_here).start()


def _observe_mail(before_message: Callable[[str], None]) -> None:
    send_messages = EmailBackend.send_messages

    def send(backend: EmailBackend, messages: Sequence[EmailMessage]) -> int:
        for _ in messages:
            before_message("mail")
        return send_messages(backend, messages)

    patch.object(EmailBackend, "send_messages", send).start()


class _Cursor(Cursor):
    def mogrify(self, sql: str, parameters: object = None) -> object:
        return self.connection.cursor().mogrify(sql, parameters)


class _Wrapper(BaseDatabaseWrapper):
    """A mixin for Django's database backends that forwards their SQL."""

    queries_logged = False

    def __init__(self, original: BaseDatabaseWrapper, database: RemoteDatabase) -> None:
        super().__init__(original.settings_dict, original.alias)
        self.connection: Any = original.connection  # Django asks it for versions and for quoting.
        self.autocommit: bool = True
        self._database = database

    @cached_property
    def forwarded(self) -> TrialConnection:
        if self.alias != DEFAULT_DB_ALIAS:
            self._database.channel.refuse(f"it uses a second database, {self.alias!r}")
        self._database.open("django", self.alias)
        return TrialConnection(self._database)

    def _run_statement(self, sql: str, parameters: object) -> Result:
        self.forwarded.is_autocommit = self.autocommit
        self.forwarded.is_isolated = not self.autocommit and self._has_strict_isolation()
        if self.vendor == "postgresql":  # Not all of psycopg's adapters can be pickled.
            sql = self.ops.compose_sql(sql, parameters)  # type: ignore[attr-defined]
            parameters = None
        return self.forwarded.run_statement(sql, parameters)

    def _has_strict_isolation(self) -> bool:
        options = self.settings_dict["OPTIONS"]
        if self.vendor == "sqlite":
            return str(options.get("transaction_mode")).upper() in {"IMMEDIATE", "EXCLUSIVE"}
        return options.get("isolation_level") in {IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE}

    # The methods that Django expects of a backend.

    def create_cursor(self, name: object = None) -> Any:
        return _Cursor(self._run_statement, self.connection, self._database.channel)

    def _commit(self) -> None:
        if self.alias == DEFAULT_DB_ALIAS:
            with self.wrap_database_errors:
                self.forwarded.commit()

    def _rollback(self) -> None:
        if self.alias == DEFAULT_DB_ALIAS:
            self.forwarded.rollback()

    def is_usable(self) -> bool:
        return True

    def ensure_connection(self) -> None:
        pass

    def close(self) -> None:
        pass

    def _set_autocommit(self, autocommit: bool) -> None:
        pass

    def _start_transaction_under_autocommit(self) -> None:
        pass
