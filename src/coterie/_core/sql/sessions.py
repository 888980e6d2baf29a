"""Runs a step in one of the application's own SQLAlchemy sessions, with its class, options and listeners."""

import asyncio
import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, Token
from importlib import import_module
from typing import Any, NoReturn, Self

import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from ..errors import InvalidArgument, InvalidConfiguration
from ..ports.context import Call, current, enter, leave
from .connector import DriverErrorKind, classify_error

_log = logging.getLogger("coterie.tables")

_STEP = "coterie_step"
"""The key in `Session.info` of the `StepSession` that controls the session."""
_REPLACED = ("begin", "close", "commit", "connection", "invalidate", "reset", "rollback")
"""The methods that a session gets back when its step ends."""
_SUBTASK_WAIT_S = 5.0
_MAX_FLUSHES = 100
"""After this many flushes, SQLAlchemy refuses to commit."""

_RUNNING: ContextVar[StepSession | None] = ContextVar("coterie_step_session", default=None)


def asyncio_extension() -> Any:
    """Import `sqlalchemy.ext.asyncio`, which needs greenlet. A synchronous application may not have that."""
    return import_module("sqlalchemy.ext.asyncio")


def is_same_database(one: sa.Engine, other: sa.Engine) -> bool:
    """Return whether two engines reach the same database, whatever their drivers and users."""
    return one.pool is other.pool or _location(one.url) == _location(other.url)


def _location(url: sa.URL) -> tuple[object, ...]:
    return url.get_backend_name(), url.host, url.port, url.database


def _check_equivalent(chosen: sa.Engine, own: sa.Engine) -> None:
    """Raise `InvalidArgument` unless a connection of `own` can stand in for one of `chosen`."""
    if not is_same_database(chosen, own):
        raise InvalidArgument(
            f"a transaction of the database {own.url!r} cannot use {chosen.url!r}",
            hint="no commit spans two databases: declare each with app.sqlalchemy(..., name=...)",
        )
    has_same_options = chosen.get_execution_options() == own.get_execution_options()
    if not has_same_options or chosen.url.username != own.url.username:
        raise InvalidArgument(
            "the session chose an engine with different execution options or a different user",
            hint="a transaction has one connection: set its options in an after_begin listener",
        )


class Sessions:
    """The session factory that was given to `app.sqlalchemy`. An engine stands for a plain factory."""

    def __init__(self, given: Any) -> None:
        factory = getattr(given, "session_factory", given)
        if isinstance(given, sa.Engine):
            factory = sessionmaker(given)
        elif hasattr(given, "sync_engine"):
            factory = asyncio_extension().async_sessionmaker(given)
        if not (hasattr(factory, "class_") and hasattr(factory, "kw")):
            raise InvalidConfiguration(
                f"app.sqlalchemy needs a session factory or an engine, got {given!r:.60}",
                hint="pass a sessionmaker, an async_sessionmaker, a scoped session, or Flask's db.session",
            )
        self.factory: Any = factory
        self.is_async: bool = not issubclass(factory.class_, Session)
        self._chosen: sa.Engine | None = None
        if hasattr(given, "session_factory"):
            given.registry = _Registry(self, given.registry)
        with suppress(InvalidConfiguration):  # Flask's application context may exist only now.
            self.bind()

    def bind(self) -> sa.Engine | sa.Connection:
        """Return what the factory is bound to now. Raises `InvalidConfiguration` if it is not bound yet."""
        bind = self.factory.kw.get("bind") or self._engine_of_a_session()
        if isinstance(bind, sa.Engine):
            return bind
        if bind is None:
            raise InvalidConfiguration(
                "the session factory of app.sqlalchemy is not bound to an engine yet",
                hint="call its configure(bind=engine) before a node starts. With Flask-SQLAlchemy, call "
                "db.session.configure(bind=db.engine) in an application context",
            )
        found: sa.Engine | sa.Connection = getattr(bind, "sync_connection", None) or bind
        return getattr(found, "sync_engine", found)

    def _engine_of_a_session(self) -> sa.Engine | None:
        """Ask a session that chooses its own engine. Flask's can tell only in an application context."""
        with suppress(RuntimeError, sa.exc.UnboundExecutionError):
            self._chosen = self.factory().get_bind().engine
        return self._chosen


class _Registry:
    """The registry of a scoped session. During a step it has the step's session, whatever the scope is."""

    def __init__(self, sessions: Sessions, own: Any) -> None:
        self._sessions = sessions
        self._own = own

    def _of_the_step(self) -> object:
        step = _RUNNING.get()
        # An asyncio task that outlives a failed step keeps its session. Another could commit for real.
        if step is None or step.sessions is not self._sessions or step.has_committed:
            return None
        return step.given

    def __call__(self) -> object:
        session = self._of_the_step()
        return self._own() if session is None else session

    def has(self) -> bool:
        return self._of_the_step() is not None or self._own.has()

    def clear(self) -> None:
        if self._of_the_step() is None:
            self._own.clear()

    def __getattr__(self, name: str) -> object:
        return getattr(self._own, name)


def step_of(session: Session) -> StepSession | None:
    """Return the `StepSession` that controls a session, if there is one."""
    step: StepSession | None = session.info.get(_STEP)
    return step


class StepSession:
    """Controls a session in the open transaction of `connection`, until `end` is called."""

    def __init__(self, sessions: Sessions, connection: sa.Connection, name: str) -> None:
        self._name = name
        self.sessions = sessions
        self.connection = connection
        self.has_committed = False
        self._was_rolled_back = False
        self._cause_of_rollback: BaseException | None = None
        self._has_joined = False
        self._after_commit: tuple[Call, Token[Call]] | None = None
        self._errors: list[BaseException] = []
        self._task = asyncio.current_task() if sessions.is_async else None
        self._subtask: asyncio.Task[object] | None = None
        """The latest asyncio task, other than the step's own, that has used the session."""
        self._root = connection.get_transaction()
        self.given: Any = sessions.factory(join_transaction_mode="control_fully")
        """The session that the step's function gets: a `Session` or an `AsyncSession`."""
        self._session: Session = getattr(self.given, "sync_session", self.given)
        self._transaction = self._session.get_transaction() or self._session.begin()
        self._own_get_bind: Callable[..., Any] = self._session.get_bind
        self._own_begin = self._session.begin
        self._own_connection: Callable[..., sa.Connection] = self._session.connection
        self._session.info[_STEP] = self
        self._token = _RUNNING.set(self)
        vars(self._session).update(
            begin=self._begin,
            close=self._close,
            commit=self._commit,
            connection=self._connection,
            get_bind=self._get_bind,
            invalidate=self._rollback,
            reset=self._close,
            rollback=self._rollback,
        )
        if sessions.is_async:  # Async code calls this one where no I/O is possible, and no statement follows.
            vars(self.given)["get_bind"] = self._engine_for

    def end(self) -> None:
        """Close the session. It refuses any further statement."""
        session = self._session
        _RUNNING.reset(self._token)
        vars(session)["get_bind"] = _refuse_statement
        try:
            if self._has_running_subtask() and not self.has_committed:
                self._wait_for_subtask()
        finally:
            for name in _REPLACED:
                vars(session).pop(name, None)
            del session.info[_STEP]
            session.close()

    def _wait_for_subtask(self) -> None:
        """Wait for a statement in flight. After the rollback, it would commit by itself."""
        subtasks: Any = [self._subtask]
        try:
            if not self.connection.invalidated:
                driver: Any = self.connection.connection.dbapi_connection
                driver.run_async(lambda _: asyncio.wait(subtasks, timeout=_SUBTASK_WAIT_S))
        finally:
            if self._has_running_subtask():
                self.connection.invalidate()

    def _has_running_subtask(self) -> bool:
        return self._subtask is not None and not self._subtask.done()

    def _check_one_user(self) -> None:
        """Refuse concurrent asyncio tasks, whose statements would mix on the one connection."""
        if self._task is None:
            return
        task = asyncio.current_task()
        if task is not self._subtask and self._has_running_subtask():
            raise InvalidArgument(
                f"{self._name} uses its session in several asyncio tasks at once",
                hint="await one after another; in a transaction, a scoped session is shared too",
            )
        if task is not self._task:
            self._subtask = task

    def check_open(self) -> None:
        """Raise `InvalidArgument` if the function has ended its transaction, or is still using it."""
        self._check_one_user()
        self._check_not_rolled_back("has returned")
        if not self._transaction.is_active or self.connection.get_transaction() is not self._root:
            raise InvalidArgument(
                f"{self._name} has returned, but a rollback, an error or a commit had ended its transaction",
                hint="let the error end the function, or catch it outside of `with session.begin_nested():`",
            )

    def _check_not_rolled_back(self, action: str) -> None:
        """Refuse to commit or succeed after `rollback()`, because the changes would be lost silently."""
        if not self._was_rolled_back:
            return
        cause = self._cause_of_rollback
        if cause is not None and classify_error(cause) in {DriverErrorKind.AWAY, DriverErrorKind.CONTENTION}:
            raise cause  # The whole function runs again, which a helper's own retry could not achieve.
        reason = "" if cause is None else f" due to {type(cause).__name__}"
        raise InvalidArgument(
            f"{self._name} {action} after a rollback(){reason}, which had ended its transaction",
            hint="raise the error again; or to undo only a part, use `with session.begin_nested():`",
        ) from cause

    def commit(self) -> None:
        """Commit the transaction, between the application's `before_commit` and `after_commit` listeners."""
        session = self._session
        del vars(session)["commit"]
        self._join()  # The function may not have used it.
        session.expire_on_commit = False  # The session is closed next.
        try:
            session.commit()
        except Exception:
            if not self.has_committed:
                raise
            _log.exception("an after_commit listener failed after %s had committed", self._name)
        finally:
            if self._after_commit is not None:
                leave(*self._after_commit)

    def before_commit(self, action: Callable[[], None]) -> None:
        """Call `action` in `commit`, after the application's `before_commit` listeners and the last flush."""

        def flush_and_act(session: Session) -> None:
            if session.in_nested_transaction():
                return
            for _ in range(_MAX_FLUSHES):  # A listener of the flush may add objects.
                session.flush()
                if not (session.new or session.dirty or session.deleted):
                    break
            action()

        sa.event.listen(self._session, "before_commit", flush_and_act)

    def note_commit(self) -> None:
        """Record that the database has committed."""
        self.has_committed = True
        self._after_commit = enter()
        current().execution = None  # From now on, a listener may start a task.

    def note_error(self, error: BaseException) -> None:
        """Record an error of the database, which the function or a listener may catch."""
        if not self._errors:
            sa.event.listen(self.connection, "commit", self._check_not_aborted)
        self._errors.append(error)

    def _check_not_aborted(self, connection: sa.Connection) -> None:
        """Raise if an error has aborted the transaction, because `COMMIT` would then roll back silently."""
        for error in self._errors:
            if classify_error(error) is DriverErrorKind.CONTENTION:  # MySQL has begun a new transaction.
                raise error
        connection.exec_driver_sql("SELECT 1")

    # The replacements for the session's methods.

    def _commit(self) -> None:
        self._check_not_rolled_back("calls commit()")
        self._session.flush()
        if self._session.expire_on_commit and not self.sessions.is_async:  # Async code cannot load lazily.
            self._session.expire_all()

    def _rollback(self) -> None:
        """Doom the attempt. An error here would replace the one that the caller is about to raise again."""
        if not self._was_rolled_back:
            self._was_rolled_back = True
            # The greenlet of an async session does not see the exception that its caller is handling.
            self._cause_of_rollback = sys.exception() or next(reversed(self._errors), None)
            self._session.autoflush = False  # A real rollback would have discarded the pending changes.

    def _close(self) -> None:
        """Do nothing, because closing would discard the step's changes."""

    def _begin(self, nested: bool = False) -> object:
        return self._own_begin(nested=True) if nested else _Block(self)

    def _connection(
        self, bind_arguments: dict[str, Any] | None = None, execution_options: dict[str, Any] | None = None
    ) -> sa.Connection:
        self._check_one_user()
        self._engine_for(**bind_arguments or {})
        if execution_options:  # The session would ignore them if `get_bind` has been called before.
            self.connection.execution_options(**execution_options)
        return self._join()

    def _join(self) -> sa.Connection:
        """Make the session use the step's connection wherever it would otherwise connect to the engine."""
        self._has_joined = True
        return self._own_connection({"bind": self.connection})

    def _get_bind(self, *args: Any, **kwargs: Any) -> sa.Engine | sa.Connection:
        """Return the engine, as in a request. The session calls this with arguments for each statement."""
        self._check_one_user()
        engine = self._engine_for(*args, **kwargs)
        clause = kwargs.get("clause")
        if clause is not None and isinstance(self._cause_of_rollback, sa.exc.DBAPIError):
            # That error may have ended the transaction. Often this is only a handler that logs an attribute.
            if not clause.is_dml:
                raise self._cause_of_rollback
            self._check_not_rolled_back("writes")
        if not self._transaction.is_active:  # Given the engine, a statement could open another connection.
            return self.connection if args or kwargs else engine
        if not self._has_joined:
            self._join()
        return engine

    def _engine_for(self, *args: Any, **kwargs: Any) -> sa.Engine:
        """Return the step's engine. Raises `InvalidArgument` if the session would choose another database."""
        chosen = self._own_get_bind(*args, **kwargs).engine
        if chosen is not self.connection.engine:
            _check_equivalent(chosen, self.connection.engine)
        return self.connection.engine


def _refuse_statement(*_args: object, **_kwargs: object) -> NoReturn:
    raise InvalidArgument(
        "this session belongs to a transaction that has ended",
        hint="in a transaction, wait for every asyncio task that uses its session",
    )


class _Block:
    """The result of `session.begin()` in a step. Like `commit()`, the end of the block only flushes."""

    def __init__(self, step: StepSession) -> None:
        self.session = step.given
        self.commit = step._commit
        self.rollback = step._rollback

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        if exc_type is None:
            self.commit()
        else:
            self.rollback()


def _note_commit(session: Session) -> None:
    step = step_of(session)
    if step is not None and not session.in_nested_transaction():
        step.note_commit()


def note_error(context: sa.engine.ExceptionContext) -> None:
    """Tell the running step about an error on its connection. This is an engine's `handle_error` listener."""
    step = _RUNNING.get()
    if step is not None and context.connection is step.connection:
        step.note_error(context.sqlalchemy_exception or context.original_exception)


# This listener comes first, so that an error in a later one is known to have followed the commit.
sa.event.listen(Session, "after_commit", _note_commit, insert=True)
