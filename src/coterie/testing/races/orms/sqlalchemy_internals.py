"""All uses of SQLAlchemy's private state. Only forks call these functions, so no test can be affected.

The tests run them on the oldest and the newest version that Coterie supports.
"""

import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from sqlalchemy import Connection, Engine, Pool, orm
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.sql import visitors

_PER_CALL = {"_state", "_next_state", "_current_fn", "_trans_context_manager", "commit", "rollback", "close"}
"""The attributes of a session that get their defaults back. Tests sometimes replace the three methods."""


def all_sessions() -> list[orm.Session]:
    """Return the sessions of this process."""
    return list(orm.session._sessions.values())


def locks_rows(context: Any) -> bool:
    """Return whether the statement of an execution context has a FOR UPDATE, which SQLite's SQL omits."""
    statement = getattr(context, "invoked_statement", None)
    return any(getattr(each, "_for_update_arg", None) is not None for each in visitors.iterate(statement))


def configured_isolation(engine: Engine) -> str | None:
    """Return the `isolation_level` that was passed to `create_engine`."""
    return getattr(engine.dialect, "_on_connect_isolation_level", None)


def drop_pool_listeners() -> None:
    """Remove the listeners that prepare all new connections. The test's connection is already prepared."""
    dispatch: Any = Pool.dispatch
    dispatch._clear()


def intercept_binds(replace: Callable[[orm.Session, Engine | Connection], Engine | Connection]) -> None:
    """Let `replace` choose another bind whenever a session needs a connection."""
    original = orm.SessionTransaction._connection_for_bind

    def connection_for(
        transaction: orm.SessionTransaction, bind: Engine | Connection, options: Any
    ) -> object:
        return original(transaction, replace(transaction.session, bind), options)

    patch.object(orm.SessionTransaction, "_connection_for_bind", connection_for).start()


class SoftClosing:
    """What the async API expects of a cursor, beyond the DB-API."""

    async def _async_soft_close(self) -> None:
        pass


class SharedSession:
    """A session of the test, which it may give to every request, as through `dependency_overrides`."""

    def __init__(self, session: orm.Session) -> None:
        self.session: orm.Session = session
        self.connections: list[Connection] = []
        """The connections of its open transaction, which may hold uncommitted fixtures."""
        transaction = session.get_transaction()
        if transaction is not None and session.is_active:
            self.connections = [connection for connection, *_ in transaction._connections.values()]
        self._instances = list(session.identity_map.values())
        if "sqlalchemy.ext.asyncio" in sys.modules:
            proxy = sys.modules["sqlalchemy.ext.asyncio"].async_session(session)
            for name in _PER_CALL.intersection(getattr(proxy, "__dict__", ())):
                delattr(proxy, name)

    @contextmanager
    def renewed(self) -> Generator[None]:
        """Make it a new session within the block. Its instances, such as a logged-in user, load anew."""
        session = self.session
        with ExitStack() as stack:
            state = stack.enter_context(_restored(vars(session)))
            for name in _PER_CALL:
                state.pop(name, None)
            state.update(_transaction=None, _nested_transaction=None, _flushing=False, _warn_on_events=False)
            state.update(_new={}, _deleted={}, info=dict(session.info))
            session.identity_map = type(session.identity_map)()
            for instance in self._instances:
                self._renew(instance, stack.enter_context(_restored(vars(instance))))
            yield

    def _renew(self, instance: object, attributes: dict[str, Any]) -> None:
        old = instance_state(instance)
        for name in old.manager:
            attributes.pop(name, None)
        old.manager.setup_instance(instance)
        new = instance_state(instance)
        new.key = old.key
        new.session_id = self.session.hash_key
        self.session.identity_map.add(new)
        self.session.expire(instance)


@contextmanager
def _restored(attributes: dict[str, Any]) -> Generator[dict[str, Any]]:
    saved = dict(attributes)
    try:
        yield attributes
    finally:
        attributes.clear()
        attributes.update(saved)
