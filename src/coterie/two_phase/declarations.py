"""Declares an external database that can take part in the app's transactions."""

from coterie import App, Transaction
from coterie._core.kernel.declarations import checked_name
from coterie._core.ports.participant import SqlConnection

from .block import TwoPhaseBlock, Urls
from .branches import Branches
from .coordinator import variable_of


class Database:
    """An SQL database that transactions can change together with the app's own state.

    The database must be PostgreSQL: either the engine's own database, or one with `max_prepared_transactions`
    above 0.

    Args:
        app: The app that declares it.
        name: The name of the database in this app.
        url: By default, nodes read the URL from the environment variable `COTERIE_DATABASE_<NAME>`, which
            keeps the password out of the source code.
    """

    def __init__(self, app: App, name: str, url: str = "") -> None:
        app.use(TwoPhaseBlock)
        self.name: str = checked_name("a database", name)
        """The name of the database in the app."""
        app.declare("database", self, Database)
        app.state(Urls)[name] = url

    def __repr__(self) -> str:
        return f"<database {self.name}>"

    @property
    def _variable(self) -> str:
        """The environment variable that supplies the database's URL if the declaration has none."""
        return variable_of(self.name)

    async def connection(self, txn: Transaction) -> SqlConnection:
        """Return a connection whose transaction commits atomically with `txn`: both commit, or neither.

        Do not commit or roll back the connection yourself. If `txn` has to run again, the SQL transaction is
        rolled back first. Raises `InvalidArgument` if `txn` is only a part of a task, a step, a handler or an
        idempotent method: the transaction must be a whole step, or run outside all of these.
        """
        return await txn._enlist(Branches).connection(self.name, txn.draft)
