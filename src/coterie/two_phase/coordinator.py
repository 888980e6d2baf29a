"""Transactions over the Store and other databases: all of them commit, or none.

Two-phase commit with a last agent (Gray and Reuter, "Transaction Processing", 1993). The Store keeps a record
of each such transaction:

1. The record is written before any database prepares, and names the transaction in each of them.
2. The databases prepare.
3. The app's own commit, which is the decision, changes the record to `commit`. If the record has changed
   meanwhile, that commit is refused as a whole.
4. The databases commit, and the record is deleted.

If the coordinating node dies, any other node finishes the transaction. If the record says `commit`, that node
commits the databases. If the record is undecided, the node first sets `commit=False`, which fences the old
coordinator, and then rolls back. The record exists as long as a database may still prepare or hold locks.

The protocol is skipped if the only database with writes also holds the Store: see `HostingStore`.
"""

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

_log = logging.getLogger("coterie.state")

_POLL_S = 5.0
"""How often a node scans for transactions that their coordinator has abandoned."""
_CLIENT_TIMEOUT_S = 60.0
"""Nodes treat a transaction as abandoned after this long, if its coordinator is a client and not a node."""


class GlobalTransaction(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored record of a two-phase commit.

    It exists until all databases have committed or rolled back.
    """

    name: str
    """The name of the transactional function."""
    began: float
    """The time at which the two-phase commit began, in seconds since 1970."""
    owner: str
    """The member id of the coordinating node, or an empty string if a client coordinates."""
    node: str
    branches: dict[str, str]
    """Each database's own id for its part of the transaction, by database name."""
    commit: bool | None = None
    """The decision: True to commit, False to roll back, and None while undecided."""
    error: str = ""
    """Describes a heuristic outcome, in which a database did not follow the decision. Usually empty."""


def variable_of(database: str) -> str:
    """Return the environment variable with the URL of a database."""
    return f"COTERIE_DATABASE_{database.upper().replace('-', '_')}"


def prefix_of(app: str) -> str:
    """Return the key prefix of an app's two-phase commit records."""
    return f"{app}/two-phase/"


class Coordinator:
    """Runs the two-phase commits of one process, and finishes the abandoned commits of other processes."""

    def __init__(self, runtime: Runtime, participants: Mapping[str, Participant]) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._records = Table(
            self._store,
            prefix_of(runtime.app.name),
            GlobalTransaction,
            "a transaction over several databases",
        )
        self._name_prefix = f"coterie/{runtime.app.name}/"
        self._participants = participants
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=_POLL_S)
        self._active: set[str] = set()
        self._woken = asyncio.Event()
        self.in_doubt: int = 0
        """The number of unfinished two-phase commits that this node's last scan found."""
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
        """Atomically commit the SQL transactions in `branches` and the Store writes in `draft`.

        The commit also records `result` as the result of `step`, for replays.

        Returns once all databases have committed. If an error says that nothing was applied, all of them
        have rolled back, or will do so by themselves.
        """
        numbers = {database: await branch.number() for database, branch in branches.items()}
        numbers = {database: number for database, number in numbers.items() if number}
        if not numbers:  # Databases that were only read need not prepare.
            await draft.commit(step, result)
            return
        first, *others = (branches[database] for database in numbers)
        if not others and await mark_not_applied(is_host(self._store, first)):
            await draft.commit_within(step, result, first)
            return
        runtime = self._runtime
        id_ = self._runtime.ports.entropy.identifier()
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
                    f"the commit of {name} is decided, but a database has not committed yet: {error.message}",
                    hint="the database commits as soon as it is reachable; do not repeat the transaction",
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
        """Run phase one of two-phase commit: prepare each SQL transaction, and store the decision to commit.

        The decision is committed with the Store writes in `draft`. Without it, all databases roll back.
        """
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
        except BaseException:  # The caller was cancelled.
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
        """Commit or roll back the transaction `pending` in all databases. An undecided one is rolled back.

        Returns whether it committed, or None if it has no record. Implements `PendingCommits`.
        """
        while True:
            row = await self._records.get(pending)
            if row is None:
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
            record = msgspec.structs.replace(record, error=_describe_mismatch(record, ended))
            with suppress(Conflict):  # Another node has recorded the same outcome.
                await self._store.commit(self._records.put(pending, record, expect=row.version))
            _log.error("the transaction %s of %s needs a repair: %s", pending, record.name, record.error)
        raise HeuristicOutcome(
            f"the transaction {pending} of {record.name}: {record.error}",
            hint=f"repair the data by hand, then: coterie data in-doubt forget TARGET {pending}",
        )

    def _name(self, id_: str, database: str) -> str:
        # Several of the databases may be on one server, where the names must be unique.
        return f"{self._name_prefix}{id_}/{database}"

    # Queries and actions for operators.

    async def records(self) -> dict[str, GlobalTransaction]:
        """Return the transactions that have not ended everywhere, by their ids."""
        return await self._records.all()

    async def orphans(self) -> list[tuple[str, str]]:
        """Return the database and the name of each prepared transaction that has no record in the Store.

        Either the Store has lost the record, or another cluster with an app of the same name uses the
        database. Only an operator can therefore end these transactions.
        """
        before = await self._prepared()
        known = await self.records()
        after = await self._prepared()  # Read again, to exclude transactions that have just ended.
        return [each for each in after if each in before and each[1].split("/")[2] not in known]

    async def _prepared(self) -> list[tuple[str, str]]:
        prepared = []
        for database, participant in self._participants.items():
            names = await participant.prepared(self._name_prefix)
            prepared += [(database, name) for name in names]
        return prepared

    async def forget(self, global_id: str) -> None:
        """Delete the record of a transaction that somebody has repaired by hand."""
        row = await self._records.get(global_id)
        if row is None:
            raise NotFound(f"there is no transaction {global_id} in doubt")
        if not row.value.error:
            raise Conflict(
                f"the transaction {global_id} will be resolved automatically",
                hint="wait until all databases are reachable",
            )
        await self._store.commit(self._records.delete(global_id))

    # Recovery of abandoned transactions.

    def run(self) -> None:
        """Start the background task that finishes abandoned transactions."""
        self._runtime.block(MembershipBlock).followers.append(lambda _event: self._woken.set())
        self._background.run("transactions in doubt", self._recover)

    async def close(self) -> None:
        """Stop the background tasks. Other nodes finish the remaining transactions. Idempotent."""
        self._closed = True
        await self._background.stop()

    async def _recover(self) -> NoReturn:
        while True:
            self._woken.clear()
            entries = await read_all(self._store, self._records.prefix)
            self.in_doubt = len(entries)
            await asyncio.gather(*(self._end_if_abandoned(entry) for entry in entries))
            await wait_at_most(self._woken, _POLL_S)

    async def _end_if_abandoned(self, entry: Entry) -> None:
        """Commit or roll back the transaction in `entry`, if its coordinator has abandoned it."""
        id_ = entry.key[len(self._records.prefix) :]
        try:
            record = self._records.row(entry).value
            if record.error or id_ in self._active or not await self._is_abandoned(record):
                return
            committed = await self.conclude(id_)
        except CoterieError as error:
            _log.warning("the transaction %s is still in doubt: %s", id_, error)
        else:
            done = "committed" if committed else "rolled back"
            _log.info("the transaction %s, which %s abandoned, is %s", id_, record.node, done)

    async def _is_abandoned(self, record: GlobalTransaction) -> bool:
        if record.owner == self._runtime.id:
            return True
        if record.owner:
            return not await self._runtime.block(MembershipBlock).is_member(record.owner)
        return self._runtime.ports.clock.time() > record.began + _CLIENT_TIMEOUT_S


_ENDS = {
    True: "has committed it",
    False: "has rolled it back",
    None: "no longer has a record of how it ended",
}


def _describe_mismatch(record: GlobalTransaction, ended: Mapping[str, bool | None]) -> str:
    decided = "commit" if record.commit else "roll back"
    others = [f"{name!r} {_ENDS[each]}" for name, each in ended.items() if each != record.commit]
    return f"it was resolved by hand: the decision was to {decided}, but {' and '.join(others)}"
