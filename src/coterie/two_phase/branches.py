"""The SQL transactions (branches) that one attempt of a Coterie transaction opens in other databases."""

from coterie._core.effects.steps import Step
from coterie._core.maps.draft import Draft
from coterie._core.ports.context import current
from coterie._core.ports.participant import Branch, SqlConnection
from coterie.errors import InvalidArgument

from .coordinator import Coordinator


class Branches:
    """The SQL transactions that a Coterie transaction has opened, one per database. They commit together."""

    def __init__(self) -> None:
        coordinator = current().bindings.get(Coordinator)
        if coordinator is None:
            raise InvalidArgument("a transaction uses a Database that is not declared by the running app")
        self._coordinator: Coordinator = coordinator
        self._begun: dict[str, Branch] = {}
        """The open SQL transactions, by database name."""

    async def connection(self, database: str, draft: Draft) -> SqlConnection:
        """Return the connection to a database. The first call begins a transaction there."""
        if database not in self._begun:
            branch = await self._coordinator.begin(database)
            # Meanwhile, the function may have ended, or another of its tasks may have begun one.
            if draft.ended or self._begun.setdefault(database, branch) is not branch:
                await branch.close()
                draft.check_open()
        return self._begun[database].connection

    async def commit(self, name: str, draft: Draft, step: Step, result: bytes | None) -> None:
        """Commit the SQL transactions atomically with the transaction's writes to the Store."""
        await self._coordinator.commit(name, self._begun, draft, step, result)

    def meaning(self, error: Exception) -> Exception:
        """Translate a database driver's error into a Coterie error, or return `error` if there is none."""
        meanings = (branch.meaning(error) for branch in self._begun.values())
        return next((each for each in meanings if each is not error), error)

    async def close(self) -> None:
        """Roll back the SQL transactions that are still open, and release their connections."""
        for branch in self._begun.values():
            await branch.close()
