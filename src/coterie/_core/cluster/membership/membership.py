"""Keeps this node in the cluster, and tracks which other nodes are members.

A membership ends when its lease expires, or earlier by eviction in two steps: another node marks the member's
record as doubted, and deletes the record if it is still unchanged a moment later. So a node that has read its
own record without that mark is certain to remain a member for that moment. In effect this is a second, short
lease, which costs nothing while it is not needed.

An eviction leaves a *tombstone*, which tells all nodes that the member is dead, and not merely silent.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from ...concurrency.background import Background, wait_at_most
from ...errors import (
    AlreadyExists,
    Conflict,
    CoterieError,
    LeaseLost,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...ports.store import ABSENT, ChangeBatch, Check, Commit, Put, Store, version_of
from ...storage.reading import follow
from ...storage.retention import Retention
from ..leases import StoreLease
from ..members import EventKind, Member, MemberEvent, MemberState, MemberView
from .absence import EngineOutages

_log = logging.getLogger("coterie.membership")
_REFUTE_S = 0.3
"""The least time that a member gets to clear the `doubted` mark before it is evicted."""
_CERTAIN_S = 0.25
"""How long a member relies on a read of its own record. The rest of `_REFUTE_S` allows for clock drift."""
_TOMBSTONE_S = 86400.0

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Member).decode


def name_taken(holder: Member, id_: str) -> AlreadyExists:
    """Return the error for the node `id_`, whose name is already in use by `holder`."""
    return AlreadyExists(
        f"a node called {holder.name!r} is already running (pid {holder.pid} on {holder.host}, id "
        f"{holder.id}), so this one (id {id_}) cannot serve",
        hint="stop the other node, or rename this one with --name (COTERIE_NAME for `up`)",
    )


class Membership:
    """This node's membership, and its view of the other members.

    `start` begins watching the members. `join` enters the cluster with a record that lasts as long as the
    node's lease of `lease_s` seconds, and `leave` removes that record. While the Store is unavailable, the
    view does not change.

    Only one member at a time can hold a name, by writing a key under `names`. This node does so if `is_named`
    is true. A member that has lost its name to another node stays out of the cluster and calls `on_replaced`.

    `marks` are written each time the node enters the cluster, because the engine may have lost them.
    `on_renewal` is told whether the engine has responded, after each attempt to get or renew the lease.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        *,
        clock: Clock,
        entropy: Entropy,
        lease_s: float,
        on_event: Callable[[MemberEvent], None] = lambda _event: None,
        on_renewal: Callable[[bool], None] = lambda _succeeded: None,
        names: str = "",
        is_named: bool = False,
        marks: tuple[Put, ...] = (),
        on_replaced: Callable[[AlreadyExists], None] = lambda _error: None,
    ) -> None:
        self.view: MemberView = MemberView(prefix)
        self.me: Member | None = None
        self.fresh: bool = False
        """Whether the view is currently in sync with the Store."""
        self.refusal: str = ""
        """Why the engine currently denies this node access, as after a change of its password."""
        self._marks = marks
        self.leases_lost: int = 0
        self.absences: EngineOutages = EngineOutages()
        self._store = store
        self._prefix = prefix
        self._clock = clock
        self._lease_s = lease_s
        self._on_event = on_event
        self._on_renewal = on_renewal
        self._tombstones = prefix.removesuffix("/") + "-tombstone/"
        self._retention = Retention(store, _TOMBSTONE_S)
        self._names = names
        self._is_named = is_named
        self._on_replaced = on_replaced
        self._lease: StoreLease | None = None
        self._background = Background(entropy.random)
        self._changed = asyncio.Event()
        self._challenged = asyncio.Event()
        self._confirming = asyncio.Lock()
        self._certain_until = 0.0

    @property
    def lease(self) -> StoreLease | None:
        """The lease on which this node's membership depends."""
        return self._lease

    @property
    def joined(self) -> bool:
        """Whether this node's membership lease is certain not to have expired yet."""
        return self._lease is not None and self._lease.valid

    async def start(self) -> None:
        """Start watching the members, and return once they are known.

        Raises `Unavailable` if the Store cannot be read.
        """
        await self._background.start("the view of the cluster", self._follow)

    async def join(self, member: Member) -> None:
        """Enter the cluster as `member`, and stay until `leave`. Raises `Unavailable` or `AlreadyExists`."""
        self.me = member
        self._lease = await self._enter(member)
        self._background.run("the lease of this member", self._keep_membership)

    async def announce(self, state: MemberState) -> None:
        """Announce to the other members that this node is now in `state`."""
        await self.update(state=state)

    async def update(self, **fields: object) -> None:
        """Change fields of this member's record."""
        if self.me is None:
            raise LeaseLost("this node has not joined the cluster")
        self.me = msgspec.structs.replace(self.me, **fields)
        if self._lease is not None:
            await self._restore(self._lease)

    async def leave(self) -> None:
        """Leave the cluster. The record is deleted now or, if that fails, when the lease expires."""
        lease = self._lease
        await self.close()
        if lease is not None:
            with suppress(Unavailable):
                await lease.revoke()

    async def leave_in(self, seconds: float) -> None:
        """Leave the cluster after `seconds`, without further action by this process."""
        old_lease = self._lease
        await self.close()
        if old_lease is None or self.me is None:
            return
        short_lease = await StoreLease.grant(self._store, self._clock, seconds)
        puts = []
        checks = []
        for key in (self._prefix + self.me.id, self._names + self.me.name):
            entry = await self._store.get(key)
            if entry is not None and entry.lease == old_lease.id:
                puts.append(Put(key, entry.value, short_lease.id))
                checks.append(Check(key, entry.version))
        # The tombstone takes effect when the record is gone.
        await self._commit_with_tombstone(self.me.id, Commit(tuple(puts), (), tuple(checks)))

    async def close(self) -> None:
        """Stop without leaving, as a crash would. Idempotent."""
        await self._background.stop()
        self._lease = None

    def is_certain(self, lease: StoreLease) -> bool:
        """Return whether this node has certainly been a member ever since `lease` was granted."""
        return lease is self._lease and self._clock.boottime() < self._certain_until

    async def confirm(self, lease: StoreLease) -> None:
        """Confirm that `is_certain` held at some moment during this call, or raise `LeaseLost`."""
        await self._restore(lease, unless_certain_at=self._clock.boottime())

    async def doubt(
        self, id_: str, *, grace_s: float = _REFUTE_S, recheck: Callable[[], Awaitable[bool]] | None = None
    ) -> bool:
        """Evict a node that seems to have died, unless it objects within `grace_s`. Return whether it was.

        After the wait, `recheck` must confirm the evidence. A node whose lease has already expired objects by
        joining again.
        """
        key = self._prefix + id_
        marked_version = await self._mark_as_doubted(key)
        if marked_version == ABSENT and await self.has_tombstone(id_):
            return False  # The node has left, or was evicted.
        await asyncio.sleep(max(grace_s, _REFUTE_S))
        if recheck is not None and not await recheck():
            return False
        entry = await self._store.get(key)
        try:
            if entry is not None:
                await self.evict(_decode(entry.value), Check(key, marked_version))
            else:
                await self.record_death(id_, Check(key, ABSENT), Check(self._tombstones + id_, ABSENT))
        except Conflict:  # The node has objected, or another node has evicted it.
            return False
        return True

    async def _mark_as_doubted(self, key: str) -> int:
        """Mark a member's record, and return the version of the marked record, or else `ABSENT`."""
        entry = await self._store.get(key)
        if entry is not None and not _decode(entry.value).doubted:
            marked = msgspec.structs.replace(_decode(entry.value), doubted=True)
            put = Put(key, _encode(marked), entry.lease)
            with suppress(Conflict, LeaseLost):
                return await self._store.commit(Commit((put,), (), (Check(key, entry.version),)))
            entry = await self._store.get(key)  # Another node may have marked it at the same time.
        if entry is not None and _decode(entry.value).doubted:
            return entry.version
        return ABSENT

    async def evict(self, member: Member, *checks: Check) -> None:
        """Delete a dead member's record and free its name, without waiting for its lease to expire."""
        held = await self._store.get(self._names + member.name) if self._names else None
        if held is not None and _decode(held.value).id == member.id:
            with suppress(Conflict):
                await self._store.commit(Commit((), (held.key,), (Check(held.key, held.version), *checks)))
        await self._commit_with_tombstone(member.id, Commit((), (self._prefix + member.id,), checks))

    async def record_death(self, id_: str, *checks: Check) -> None:
        """Write the tombstone of a node that has stopped all work. The node removes it if it joins again."""
        await self._commit_with_tombstone(id_, Commit(checks=checks))

    async def has_tombstone(self, id_: str) -> bool:
        """Return whether a node is known to have stopped all work."""
        return await self._store.get(self._tombstones + id_) is not None

    async def _commit_with_tombstone(self, id_: str, commit: Commit) -> None:
        await self._retention.put({self._tombstones + id_: b""}, commit)

    async def get(self, id_: str) -> Member:
        """Read a member's record from the Store. Raises `NotFound`."""
        entry = await self._store.get(self._prefix + id_)
        if entry is None:
            raise NotFound(f"the node {id_} is not a member of the cluster")
        return _decode(entry.value)

    async def is_member(self, id_: str) -> bool:
        """Return whether a member's record exists. Falls back to the Store, since the view may lag behind."""
        return id_ in self.view.members or await self._store.get(self._prefix + id_) is not None

    async def lease_of(self, id_: str) -> int:
        """Return the id of a member's lease, or 0 if there is no such member."""
        entry = await self._store.get(self._prefix + id_)
        return 0 if entry is None else entry.lease

    async def wait_changed(self) -> None:
        """Wait for the next change to the view."""
        await self._changed.wait()

    async def wait_gone(self, id_: str) -> None:
        """Wait until the node `id_` is not a member."""
        while True:
            changed = self._changed
            if not await self.is_member(id_):
                return
            await changed.wait()

    async def _enter(self, member: Member) -> StoreLease:
        lease = await StoreLease.grant(self._store, self._clock, self._lease_s)
        await self._claim_name(member, lease)
        record = Put(self._prefix + member.id, _encode(member), lease.id)
        await self._store.commit(Commit((record, *self._marks), (self._tombstones + member.id,)))
        self._record_contact()
        return lease

    def _record_contact(self) -> None:
        self.refusal = ""
        self._on_renewal(True)

    async def _claim_name(self, member: Member, lease: StoreLease) -> None:
        """Claim the member's name for the duration of `lease`. Raises `AlreadyExists` if it is taken."""
        key = self._names + member.name
        version = ABSENT
        while self._is_named:
            with suppress(Conflict):
                put = Put(key, _encode(member), lease.id)
                await self._store.commit(Commit((put,), (), (Check(key, version),)))
                return
            held = await self._store.get(key)
            if held is not None:
                holder = _decode(held.value)
                if holder.id != member.id:
                    raise name_taken(holder, member.id)
            version = version_of(held)  # The name is free again, or an earlier attempt has claimed it.

    async def _keep_membership(self) -> None:
        try:
            await self._renew()
        except AlreadyExists as error:
            _log.error("%s", error.message)
            self._lease = None
            self._on_replaced(error)
        except CoterieError as error:
            if isinstance(error, PermissionDenied) and not self.refusal:
                self.refusal = error.message
                _log.error("this node cannot log in to the engine, and runs nothing until it can: %s", error)
            self._on_renewal(False)
            raise

    async def _renew(self) -> None:
        """Renew the lease, and enter the cluster again when it was lost."""
        assert self.me is not None  # noqa: S101 - the node has joined
        while True:
            if self._lease is None:
                with self.absences.watching():
                    self._lease = await self._enter(self.me)
                _log.warning("this node has joined the cluster again")
            lease = self._lease
            await wait_at_most(self._challenged, lease.renewal_in_s)
            self._challenged.clear()
            try:
                with self.absences.watching():
                    await lease.renew()
                self._record_contact()
                if self.fresh and self.view.members.get(self.me.id) != self.me:
                    await self._restore(lease)
                    await self._claim_name(self.me, lease)
            except LeaseLost:
                await lease.revoke()  # An evicted node's lease is still alive, but what it holds is lost.
                _log.warning(
                    "the lease of this node has expired: the engine was unreachable, or the node was "
                    "blocked for too long. Code that blocks the event loop or holds the GIL belongs in a "
                    "task with process=True"
                )
                self.leases_lost += 1
                self._lease = None

    async def _restore(self, lease: StoreLease, *, unless_certain_at: float = math.inf) -> None:
        """Make the record in the Store equal to `me`, which also clears a `doubted` mark.

        Raises `LeaseLost` if the record is gone. Once deleted, it is never written again under the same
        lease.
        """
        async with self._confirming:
            while self.me is not None and lease is self._lease:
                if unless_certain_at < self._certain_until:
                    return
                began = self._clock.boottime()
                record = _encode(self.me)
                entry = await self._store.get(self._prefix + self.me.id)
                if entry is None or entry.lease != lease.id:
                    break
                with suppress(Conflict):
                    if entry.value != record:
                        put = Put(entry.key, record, lease.id)
                        check = Check(entry.key, entry.version)
                        await self._store.commit(Commit((put,), (), (check,)))
                    self._certain_until = began + _CERTAIN_S
                    return
        raise LeaseLost("this node is no longer a member of the cluster")

    async def _follow(self, ready: Callable[[], None]) -> None:
        def apply(batch: ChangeBatch) -> None:
            self.fresh = True
            events = self.view.apply(batch)
            ready()
            for event in events:
                self._notify(event)
                is_in_danger = event.member.doubted or event.kind is EventKind.LEFT
                if is_in_danger and self.me is not None and event.member.id == self.me.id:
                    self._challenged.set()
            if events:
                self._changed.set()
                self._changed = asyncio.Event()

        try:
            await follow(self._store, self._prefix, apply)
        finally:
            self.fresh = False

    def _notify(self, event: MemberEvent) -> None:
        try:
            self._on_event(event)
        except Exception:  # noqa: BLE001 - the view continues, whatever a listener does
            _log.exception("a membership listener failed on %s", event)
