"""Transactions over the Store and other databases: all of them commit, or none.

Two-phase commit with a last agent (Gray and Reuter, "Transaction Processing", 1993). The Store keeps a record
of each such transaction:

1. It is written before any database prepares, and names the transaction in each of them.
2. The databases prepare.
3. The app's own commit, which is the decision, changes the record to `commit`. If the record has changed
   meanwhile, that commit is refused as a whole.
4. The databases commit, and the record is deleted.

Whoever finds a record whose node is gone brings the transaction to its end: it commits what was decided. What
was not decided it first changes to `commit=False`, so that nobody can decide it any more, and then rolls it
back. As long as a database may still prepare or hold something, there is a record.

None of this is needed if only one database has written, and that is the Store's own: see `Host`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import NoReturn

import msgspec

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.concurrency.background import Background, wait_at_most
from coterie._core.effects.steps import Step
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.draft import Draft
from coterie._core.maps.fencing import mark_not_applied
from coterie._core.ports.participant import Branch, Participant, is_host
from coterie._core.ports.store import ABSENT, Entry
from coterie._core.storage.commits import joined
from coterie._core.storage.reading import read_all
from coterie._core.storage.table import Table
from coterie.errors import (
    Conflict,
    CoterieError,
    HeuristicOutcome,
    InvalidConfiguration,
    NotFound,
    Outcome,
    Overloaded,
    Unavailable,
    outcome_of,
)

__all__ = ["Coordinator", "GlobalTransaction", "prefix_of", "variable_of"]

_log = logging.getLogger("coterie.state")

_POLL_S = 5.0
"""How often a node looks for transactions that nobody works on."""
_CALLER_S = 60.0
"""For how long a program that is no node may take from its first record to the decision."""


class GlobalTransaction(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A transaction over several databases, as the Store keeps it until all of them have ended it."""

    name: str
    """The name of its function."""
    began: float
    """In seconds since 1970."""
    owner: str
    """The member that works on it; empty if that is no node."""
    node: str
    branches: dict[str, str]
    """What each database calls its part, by the names of the databases."""
    commit: bool | None = None
    """What was decided."""
    error: str = ""
    """Why it cannot end by itself."""


def variable_of(database: str) -> str:
    """Return the environment variable with the URL of a database."""
    return f"COTERIE_DATABASE_{database.upper().replace('-', '_')}"


def prefix_of(app: str) -> str:
    """Return what the keys of the records begin with."""
    return f"{app}/two-phase/"


class Coordinator:
    """Commits the transactions of one node over several databases, and ends those that others have left."""

    def __init__(self, runtime: Runtime, participants: Mapping[str, Participant]) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._records = Table(
            self._store,
            prefix_of(runtime.app.name),
            GlobalTransaction,
            "a transaction over several databases",
        )
        self._names = f"coterie/{runtime.app.name}/"
        self._participants = participants
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=_POLL_S)
        self._active: set[str] = set()
        self._woken = asyncio.Event()
        self.in_doubt: int = 0
        """How many transactions had not ended everywhere when this node last looked."""
        self._closed = False

    async def begin(self, database: str) -> Branch:
        """Begin a transaction in another database."""
        return await self._participant(database).begin()

    def _participant(self, name: str) -> Participant:
        try:
            return self._participants[name]
        except KeyError:
            raise InvalidConfiguration(
                f"the app {self._runtime.app.name!r} declares no database {name!r} here, or it has no URL",
                hint=f"set {variable_of(name)}, or give the URL to Database(app, name, url)",
            ) from None

    async def commit(
        self,
        name: str,
        branches: Mapping[str, Branch],
        draft: Draft,
        step: Step,
        result: bytes | None,
    ) -> None:
        """Commit `branches` together with `draft`, which commits to the Store as `step`, with its `result`.

        Returns once all databases have committed. If an error says that nothing was applied, all of them
        have rolled back, or will do so by themselves.
        """
        numbers = {database: await branch.number() for database, branch in branches.items()}
        numbers = {database: number for database, number in numbers.items() if number}
        if not numbers:  # What was only read needs no agreement.
            await draft.commit(step, result)
            return
        first, *others = (branches[database] for database in numbers)
        if not others and await mark_not_applied(is_host(self._store, first)):
            await draft.commit_within(step, result, first)
            return
        runtime, id_ = self._runtime, self._runtime.ports.entropy.identifier()
        record = GlobalTransaction(
            name=name,
            began=runtime.ports.clock.time(),
            owner=runtime.id if runtime.node else "",
            node=runtime.name,
            branches=numbers,
        )
        self._active.add(id_)
        try:
            await self._decide(id_, record, branches, draft, partial(draft.commit, step, result))
            try:
                await self._end(id_)
            except (Overloaded, Unavailable) as error:
                raise Unavailable(
                    f"{name} is decided, and a database has yet to commit: {error.message}",
                    hint="it does so as soon as it answers; do not repeat the transaction",
                ) from error
        finally:
            self._active.discard(id_)

    async def _decide(
        self,
        id_: str,
        record: GlobalTransaction,
        branches: Mapping[str, Branch],
        draft: Draft,
        commit: Callable[[str], Awaitable[object]],
    ) -> None:
        """Let all databases prepare, and then `commit` the draft. If that fails, roll all of them back."""
        try:
            # A transaction that has already lost a race fails here, and need not prepare.
            version = await self._store.commit(
                joined(self._records.put(id_, record, expect=ABSENT), draft.unchanged())
            )
            preparing = (branches[each].prepare(self._name(id_, each)) for each in record.branches)
            for failure in await asyncio.gather(*preparing, return_exceptions=True):
                if failure is not None:
                    raise failure
            [decision] = self._records.put(id_, msgspec.structs.replace(record, commit=True)).puts
            draft.put(decision.key, decision.value)
            draft.expected[decision.key] = version
            await commit(id_)
        except Exception as error:
            try:
                committed = await self._end(id_)
            except CoterieError as cleanup:
                if outcome_of(error) is Outcome.UNKNOWN:  # A refused cleanup says nothing about the decision.
                    cleanup.outcome = Outcome.UNKNOWN
                raise
            if committed:  # Only the Store's answer was lost.
                return
            if committed is False and isinstance(error, CoterieError):
                error.outcome = Outcome.NOT_APPLIED
            raise
        except BaseException:  # The caller does not wait any longer.
            self._end_later(id_)
            raise

    async def _end(self, id_: str) -> bool | None:
        try:
            return await self.conclude(id_)
        except HeuristicOutcome:
            raise
        except BaseException:
            self._end_later(id_)
            raise

    def _end_later(self, id_: str) -> None:
        async def end() -> None:
            self._active.add(id_)
            try:
                with suppress(HeuristicOutcome):  # It is logged and kept.
                    await self.conclude(id_)
            finally:
                self._active.discard(id_)

        if not self._closed:
            self._background.run(f"the end of the transaction {id_}", end)

    async def conclude(self, pending: str) -> bool | None:
        """End the transaction with the id `pending` in all databases. See `PendingCommits`."""
        while True:
            if (row := await self._records.get(pending)) is None:
                return None
            record = row.value
            if record.commit is not None:
                break
            refused = msgspec.structs.replace(record, commit=False)
            with suppress(Conflict):
                await self._store.commit(self._records.put(pending, refused, expect=row.version))
        if not record.error:
            ends = (
                self._participant(database).end(self._name(pending, database), number, commit=record.commit)
                for database, number in record.branches.items()
            )
            ended = dict(zip(record.branches, await asyncio.gather(*ends), strict=True))
            if set(ended.values()) == {record.commit}:
                await self._store.commit(self._records.delete(pending))
                return record.commit
            record = msgspec.structs.replace(record, error=_complaint(record, ended))
            with suppress(Conflict):  # Somebody else has found the same.
                await self._store.commit(self._records.put(pending, record, expect=row.version))
            _log.error("the transaction %s of %s: %s", pending, record.name, record.error)
        raise HeuristicOutcome(
            f"the transaction {pending} of {record.name}: {record.error}",
            hint=f"repair the data by hand, then: coterie data in-doubt forget TARGET {pending}",
        )

    def _name(self, id_: str, database: str) -> str:
        # Several of the databases may be on one server, which has all names in one place.
        return f"{self._names}{id_}/{database}"

    # What people can see and do.

    async def records(self) -> dict[str, GlobalTransaction]:
        """Return the transactions that have not ended everywhere, by their ids."""
        return await self._records.all()

    async def unknown(self) -> list[tuple[str, str]]:
        """Return what is prepared in other databases without a record, by database and name.

        Either the Store has lost the record, or another cluster has an app of the same name and works there.
        So nobody but a person can end these.
        """
        before, known = await self._prepared(), await self.records()
        after = await self._prepared()  # What has ended meanwhile had a record before.
        return [each for each in after if each in before and each[1].split("/")[2] not in known]

    async def _prepared(self) -> list[tuple[str, str]]:
        return [
            (database, name)
            for database, participant in self._participants.items()
            for name in await participant.prepared(self._names)
        ]

    async def forget(self, global_id: str) -> None:
        """Delete the record of a transaction that somebody has repaired by hand."""
        if (row := await self._records.get(global_id)) is None:
            raise NotFound(f"there is no transaction {global_id} in doubt")
        if not row.value.error:
            raise Conflict(
                f"the transaction {global_id} ends by itself", hint="as soon as all databases answer"
            )
        await self._store.commit(self._records.delete(global_id))

    # What a node does by itself.

    def run(self) -> None:
        """Begin to look for transactions that nobody works on."""
        self._runtime.block(MembershipBlock).followers.append(lambda _event: self._woken.set())
        self._background.run("transactions in doubt", self._recover)

    async def close(self) -> None:
        """Stop without telling any database. Other nodes end what is left. Idempotent."""
        self._closed = True
        await self._background.stop()

    async def _recover(self) -> NoReturn:
        while True:
            self._woken.clear()
            entries = await read_all(self._store, self._records.prefix)
            self.in_doubt = len(entries)
            await asyncio.gather(*(self._take(entry) for entry in entries))
            await wait_at_most(self._woken, _POLL_S)

    async def _take(self, entry: Entry) -> None:
        """End a transaction if nobody works on it."""
        id_ = entry.key[len(self._records.prefix) :]
        try:
            record = self._records.row(entry).value
            if record.error or id_ in self._active or not await self._is_left(record):
                return
            committed = await self.conclude(id_)
        except CoterieError as error:
            _log.warning("the transaction %s has yet to end: %s", id_, error)
        else:
            done = "committed" if committed else "rolled back"
            _log.info("the transaction %s, which %s has left, is %s", id_, record.node, done)

    async def _is_left(self, record: GlobalTransaction) -> bool:
        if record.owner == self._runtime.id:
            return True
        if record.owner:
            return not await self._runtime.block(MembershipBlock).is_member(record.owner)
        return self._runtime.ports.clock.time() > record.began + _CALLER_S


_ENDS = {True: "has committed it", False: "has rolled it back", None: "does not know any more how it ended"}


def _complaint(record: GlobalTransaction, ended: Mapping[str, bool | None]) -> str:
    decided = "commit" if record.commit else "roll back"
    others = [f"{name!r} {_ENDS[each]}" for name, each in ended.items() if each != record.commit]
    return f"somebody has ended it by hand: all databases were to {decided}, and {' and '.join(others)}"
