"""Routes a map operation to this node's replica or, in a client process, to the replica of some node."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Any

from coterie._core.cluster.members import MemberState, members_of
from coterie._core.cluster.node_requests import PEER_SETTINGS_HINT, is_on_foreign_loopback
from coterie._core.effects.execution import Execution
from coterie._core.kernel.operations import Operations
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie.errors import DeadlineExceeded, NotHereYet, Outcome, Unavailable

from ...crdt import CrdtEntries
from ...crdt.shapes import Shape, mismatch, shape_of
from ..peers.messenger import COPIES, Contact, Messenger, digest_of
from ..persistence.schema import incompatible
from ..skew import CheckedClock
from ..spec import MapSpec
from ..state.changes import Mutator
from .local import LocalReplica, Row, Written
from .outbox import IdentifiedChange, ReplicaOutbox
from .remote import RemoteReplica
from .tokens import Dependencies

type Source = LocalReplica | RemoteReplica

_AVOID_FAILED_S = 5.0
"""For this long after a node has failed to respond, a client tries the other nodes first."""
_MAX_NODES = 5
"""The maximum number of nodes that a client tries for one operation."""


class MergedBinding:
    """Runs the operations of eventual and causal maps on a replica. Keys have the form `map/key`.

    In a client process, `local` is None, and operations go to a node.
    """

    def __init__(
        self,
        runtime: Runtime,
        messenger: Messenger,
        local: LocalReplica | None,
        outboxes: Mapping[str, ReplicaOutbox],
    ) -> None:
        self.operations: Operations = runtime.operations
        self.clock: CheckedClock = messenger.clock
        self.has_outbox: bool = bool(outboxes)
        """Whether this process supports exactly-once writes (`write_once`). Clients do not."""
        self._runtime = runtime
        self._messenger = messenger
        self._local = local
        self._outboxes = outboxes
        self._time = asyncio.get_running_loop().time
        self._failed_at: dict[str, float] = {}
        self._checked: set[str] = set()

    def after(self, needs: Dependencies) -> MergedBinding:
        """Return a binding for one operation with the causal dependencies `needs`.

        Eventual maps ignore dependencies, so only `CausalAccess` overrides this.
        """
        return self

    async def read(self, mapping: MapSpec[Any], key: str, *, fresh: bool) -> CrdtEntries:
        """Return the entries of a key."""
        return await self._run(
            mapping, lambda source: source.read(mapping._log, key, fresh=fresh), reads=True
        )

    async def write(self, mapping: MapSpec[Any], key: str, mutate: Mutator, *, durable: bool) -> Written:
        """Apply `mutate` to a key. With `durable`, wait until the engine has the change."""
        return await self._run(
            mapping, lambda source: source.write(mapping._log, key, mutate, durable=durable), reads=False
        )

    async def write_once(
        self,
        mapping: MapSpec[Any],
        key: str,
        mutate: Mutator,
        execution: Execution,
        update: IdentifiedChange,
        *,
        fresh: bool,
    ) -> CrdtEntries:
        """Change a key exactly once, as a journaled step of `execution`. The write is always durable."""

        async def write(source: Source) -> CrdtEntries:
            if fresh and not execution.is_replaying:
                await source.read(mapping._log, key, fresh=True)
            return await self._outboxes[mapping._log].write(execution, update, key, mutate)

        return await self._run(mapping, write, reads=False)

    async def scan(self, mapping: MapSpec[Any], prefix: str, *, fresh: bool) -> AsyncGenerator[Row]:
        """Yield the keys that start with `prefix`, in order."""
        source = await self._choose(mapping, fresh=fresh)
        async with aclosing(source.scan(mapping._log, prefix)) as rows:
            async for row in rows:
                yield row

    async def watch(self, mapping: MapSpec[Any], prefix: str) -> AsyncGenerator[Row | None]:
        """Yield all keys that start with `prefix`, then None, then each key that changes.

        The generator ends if changes may have been missed.
        """
        source = await self._choose(mapping, fresh=False)
        watcher = self._runtime.ports.entropy.identifier()
        try:
            await source.subscribe(watcher, mapping._log, prefix)
            async with aclosing(source.scan(mapping._log, prefix)) as existing:
                async for row in existing:
                    yield row
            yield None
            while (rows := await source.poll(watcher)) is not None:
                for row in rows:
                    yield row
        finally:
            source.unsubscribe(watcher)

    async def _choose(self, mapping: MapSpec[Any], *, fresh: bool) -> Source:
        async def probe(source: Source) -> Source:
            await source.read(mapping._log, "", fresh=fresh)
            return source

        return await self._run(mapping, probe, reads=True)

    async def _run[T](
        self, mapping: MapSpec[Any], work: Callable[[Source], Awaitable[T]], *, reads: bool
    ) -> T:
        """Call `work` with the local replica or, in a client, with each node in turn until one accepts."""
        if self._local is not None:
            return await work(self._local)
        timeout = asyncio.timeout_at(current().deadline)
        try:
            async with timeout:
                return await self._on_a_node(mapping, work)
        except TimeoutError:
            if not timeout.expired():
                raise
            outcome = Outcome.NOT_APPLIED if reads else Outcome.UNKNOWN
            raise DeadlineExceeded("no node responded before the deadline", outcome=outcome) from None

    async def _on_a_node[T](self, mapping: MapSpec[Any], work: Callable[[Source], Awaitable[T]]) -> T:
        problems = list[Unavailable]()
        for node in self._nodes(mapping._log):
            try:
                await self._check_type(mapping, node)
                return await work(self._remote(node))
            except Unavailable as error:
                if error.__cause__ is not None:  # The node did not respond, as opposed to refusing.
                    self._failed_at[node.address] = self._time()
                if error.outcome is not Outcome.NOT_APPLIED:
                    raise
                problems.append(error)
        members = members_of(self._runtime)
        if problems and all(is_on_foreign_loopback(self._runtime, each) for each in members):
            message = f"cannot reach a node with a copy of the map {mapping.name!r}"
            raise Unavailable(message, hint=PEER_SETTINGS_HINT, outcome=Outcome.NOT_APPLIED) from problems[-1]
        if problems:
            raise next((each for each in problems if isinstance(each, NotHereYet)), problems[-1])
        message = f"no node with a copy of the map {mapping.name!r} is running"
        raise Unavailable(message, hint="start a node of the app", outcome=Outcome.NOT_APPLIED)

    def _remote(self, node: Contact) -> RemoteReplica:
        return RemoteReplica(node, self._messenger.ask, self.clock)

    async def _check_type(self, mapping: MapSpec[Any], node: Contact) -> None:
        """Raise `InvalidConfiguration` if this client's type for a map is incompatible with the node's."""
        if mapping.name not in self._checked:
            try:
                theirs = await self._messenger.ask(node, "type", mapping.name, Shape)
            except Unavailable as error:
                error.outcome = Outcome.NOT_APPLIED
                raise
            reason = mismatch(shape_of(mapping._kind), theirs)
            if reason:
                raise incompatible(mapping.name, f"the node {node.name}", reason)
            self._checked.add(mapping.name)

    def _nodes(self, log: str) -> list[Contact]:
        """Return the nodes to try, best first. Each client has its own stable order, to spread the load."""
        since = self._time() - _AVOID_FAILED_S
        members = members_of(self._runtime)
        for address in [address for address, at in self._failed_at.items() if at <= since]:
            del self._failed_at[address]
        self._messenger.channels.retain(each.address for each in members)
        ranked = sorted(
            (each for each in members if log in COPIES.of(each) and each.state is not MemberState.STARTING),
            key=lambda each: (
                each.address in self._failed_at,
                each.state is not MemberState.SERVING,
                digest_of((self._runtime.id, each.name)),
            ),
        )
        return [Contact(each.name, each.address) for each in ranked[:_MAX_NODES]]
