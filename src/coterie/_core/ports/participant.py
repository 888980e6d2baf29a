"""The `Participant` port: another database, which commits together with the Store in two phases.

The terms are those of X/Open XA. A *branch* is the part of a transaction in one database. Once it is
prepared, the database can commit it whatever happens, and keeps its locks until it is told how to end it.
A branch in the Store's own database need not prepare: see `HostingStore`.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, runtime_checkable

from .entropy import Entropy
from .store import Commit, Store

__all__ = [
    "Branch",
    "HostedCommit",
    "HostingStore",
    "OpenParticipant",
    "Participant",
    "SqlConnection",
    "is_host",
]


class SqlConnection(Protocol):
    """A connection to an SQL database, within a transaction: that of the database's own client library."""

    async def execute(self, query: str, *args: Any) -> str:
        """Run a statement, and return the server's account of it, such as `UPDATE 1`."""
        ...

    async def executemany(self, command: str, args: Any) -> None:
        """Run a statement for each tuple of arguments."""
        ...

    async def fetch(self, query: str, *args: Any) -> list[Any]:
        """Return the rows of a query. `row["name"]` and `row[0]` are columns."""
        ...

    async def fetchrow(self, query: str, *args: Any) -> Any:
        """Return the first row of a query, or None."""
        ...

    async def fetchval(self, query: str, *args: Any) -> Any:
        """Return the first column of the first row, or None."""
        ...

    def transaction(self) -> AbstractAsyncContextManager[Any]:
        """Begin a savepoint: if an error leaves the `async with`, only what was done within is undone."""
        ...


class Branch(Protocol):
    """A transaction in another database, until it is prepared."""

    @property
    def connection(self) -> SqlConnection: ...

    async def number(self) -> str:
        """Finish the program's part, and return the database's permanent id of the transaction.

        That is empty if it has written nothing.
        """
        ...

    async def prepare(self, name: str) -> None:
        """Make the transaction durable, to be ended by `Participant.end` under this name."""
        ...

    async def close(self) -> None:
        """Roll back what is not prepared, and give the connection back. Idempotent; raises nothing."""
        ...

    def meaning(self, error: Exception) -> Exception:
        """Return what to raise for an error that has ended the transaction.

        It is `Conflict` if the transaction may succeed when it runs again, `Unavailable` if the connection
        was lost, and else mostly `error` itself.
        """
        ...


class HostedCommit(Commit, frozen=True, kw_only=True):
    """A commit that the Store makes within the transaction of `branch`: both commit, or neither.

    After a `Conflict` the branch is as before. Only a Store that `hosts` the branch may be given this.
    """

    branch: Branch


@runtime_checkable
class HostingStore(Protocol):
    """A Store whose database may also hold the tables of the program."""

    async def hosts(self, branch: Branch) -> bool:
        """Return whether it can make a `HostedCommit` with a branch that has its `number`."""
        ...


async def is_host(store: Store, branch: Branch) -> bool:
    """Return whether `store` is a `HostingStore`, and hosts `branch`."""
    return isinstance(store, HostingStore) and await store.hosts(branch)


class Participant(Protocol):
    """A database that can prepare transactions."""

    async def begin(self) -> Branch:
        """Begin a transaction. Raises `Unavailable`, `PermissionDenied` or `InvalidConfiguration`."""
        ...

    async def end(self, name: str, number: str, *, commit: bool) -> bool | None:
        """Commit or roll back what was prepared under `name`, and return whether it has committed.

        If it was ended before, by whomever, nothing happens, and the database's own record of the transaction
        `number` says how: None if that is too old. Raises `Unavailable` while it has not ended.
        """
        ...

    async def prepared(self, prefix: str) -> list[str]:
        """Return the names that begin with `prefix` of transactions which are prepared and have not ended."""
        ...

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        ...


class OpenParticipant(Protocol):
    """The function that makes a `Participant`, which connects when it is first used."""

    def __call__(self, url: str, *, entropy: Entropy) -> Participant:
        """Raises `InvalidConfiguration` when the URL cannot be right."""
        ...
