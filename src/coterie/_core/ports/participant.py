"""The `Participant` port: another database that commits together with the Store, by two-phase commit.

The terms are those of X/Open XA. A *branch* is the part of a transaction that runs in one database. Once a
branch is prepared, the database can commit it whatever happens, and holds its locks until told to commit or
roll back. A branch in the Store's own database does not need to be prepared: see `HostingStore`.
"""

from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, runtime_checkable

from .entropy import Entropy
from .store import Commit, Store


class SqlConnection(Protocol):
    """A connection to an SQL database, inside a transaction. It comes from the database's client library."""

    async def execute(self, query: str, *args: Any) -> str:
        """Run a statement and return the server's status string, such as `UPDATE 1`."""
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
        """Create a savepoint. If the `async with` block raises, only the block's changes are rolled back."""
        ...


class Branch(Protocol):
    """A transaction in another database, until it is prepared."""

    @property
    def connection(self) -> SqlConnection: ...

    async def number(self) -> str:
        """Finish the application's part of the transaction, and return the database's permanent id for it.

        The id is empty if the transaction has written nothing.
        """
        ...

    async def prepare(self, name: str) -> None:
        """Prepare the transaction durably under `name`, for `Participant.end` to commit or roll back."""
        ...

    async def close(self) -> None:
        """Roll back the transaction unless it is prepared, and release the connection.

        Idempotent, and never raises.
        """
        ...

    def meaning(self, error: Exception) -> Exception:
        """Translate an error that aborted the transaction into the error to raise.

        The result is `Conflict` if a retry of the transaction may succeed, `Unavailable` if the connection
        was lost, and otherwise usually `error` itself.
        """
        ...


class HostedCommit(Commit, frozen=True, kw_only=True):
    """A commit that the Store makes inside the transaction of `branch`, so that both commit or neither.

    A `Conflict` leaves the branch unchanged. Pass this commit only to a Store that `hosts` the branch.
    """

    branch: Branch


@runtime_checkable
class HostingStore(Protocol):
    """A Store whose database may also hold the application's SQL tables."""

    async def hosts(self, branch: Branch) -> bool:
        """Return whether this Store can make a `HostedCommit` with `branch`. Call `branch.number` first."""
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
        """Commit or roll back the transaction prepared under `name`, and return whether it committed.

        If any client has already finished the transaction, nothing is changed, and the result comes from the
        database's own record of the transaction id `number`. The result is None if the transaction is too old
        for that. Raises `Unavailable` while the transaction has not finished.
        """
        ...

    async def prepared(self, prefix: str) -> list[str]:
        """Return the names of the prepared, unfinished transactions that start with `prefix`."""
        ...

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        ...


class OpenParticipant(Protocol):
    """The function that creates a `Participant`. The participant connects on first use."""

    def __call__(self, url: str, *, entropy: Entropy) -> Participant:
        """Return the participant at `url`. Raises `InvalidConfiguration` if the URL is invalid."""
        ...
