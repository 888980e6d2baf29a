"""The block that runs eventual and causal maps on a node."""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NoReturn

from coterie import NodeConfig
from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.members import MemberState
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import TIMEOUT_S, is_on_foreign_loopback
from coterie._core.concurrency.background import Background
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension, OpenEngines
from coterie._core.ports.entropy import Entropy
from coterie._core.telemetry.metrics import Family
from coterie._ops.admin.text import counted, span
from coterie._ops.doctor.checks import DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie.errors import CoterieError, InvalidConfiguration, Unavailable, Unsupported
from coterie.peers import PeersBlock

from ..crdt.shapes import Shape, shape_of
from ..edge.settings import EdgeSettings
from .access.binding import MergedBinding
from .access.causal import CausalAccess
from .access.frontier import Frontier
from .access.local import LocalReplica
from .access.maps import MergedMap
from .access.outbox import ReplicaOutbox
from .access.remote import serve_clients
from .directories import Orphans, open_storage
from .inspection import Inspector, ReplicaReport
from .offline import OfflineStart
from .peers.gossip import ReplicaGossip
from .peers.messenger import COPIES, Contact, Messenger
from .persistence.compactor import Compactor
from .persistence.follower import ReplicaFollower
from .persistence.schema import check_against_disk, check_declaration
from .persistence.storage import Storage
from .spec import CAUSAL
from .state.replica import Replica

_log = logging.getLogger("coterie.replication")

LAG_S = 60.0
"""The doctor reports changes that have waited this long for the engine."""
_GOSSIP_S = 1.0
_SETTLE_S = 0.05
_CLOCK_S = 60.0
_LEAVE_S = 4.0
"""Shorter than the leave timeout that all blocks share, so that the others can still release leases."""


_CHECKS = DoctorChecks(
    replica_failing=DoctorCheck(
        "critical",
        "maps",
        "coterie maps copies TARGET",
        "Writes to eventual and causal maps fail there. Once you remove the cause, it "
        "recovers without a restart.",
        link="maps",
    ),
    replica_lag=DoctorCheck(
        "warning",
        "maps",
        "coterie maps copies TARGET {0}",
        "Until the engine has these changes, they are lost with that node's disk, and causal operations that "
        "depend on them wait on other nodes. Check its connection to the engine, and keep its disk.",
    ),
)


class ReplicationBlock(Extension):
    """The extension that maintains this node's replicas.

    A client process uses the nodes' replicas instead.
    """

    name = "replication"
    uses: ClassVar[tuple[type[Extension], ...]] = (PeersBlock,)
    order = 15
    works_offline = True
    commands: ClassVar[tuple[str, ...]] = ("coterie.replicated.admin", "coterie.replicated.cli")
    console: ClassVar[Path] = Path(__file__).parent.with_name("console")
    checks: ClassVar[Mapping[str, DoctorCheck]] = _CHECKS

    @classmethod
    def opening(
        cls, app: Declarations, config: NodeConfig, entropy: Entropy, inner: OpenEngines
    ) -> OpenEngines:
        """Let a node start while its engine is unreachable.

        An edge needs no help: its engine is a local file.
        """
        return inner if config.of(EdgeSettings).edge else OfflineStart(app, config, entropy, inner).open

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.maps: Mapping[str, MergedMap[Any]] = runtime.app.declared(MergedMap)
        self.messenger: Messenger = Messenger(runtime)
        self.followers: dict[str, ReplicaFollower] = {}
        """The followers by log name. A client process has no followers and no `storage`."""
        self.storage: Storage[Replica] | None = None
        self.contacts: list[Contact] = []
        """Additional nodes for `reports` to query."""
        self._membership = runtime.block(MembershipBlock)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=1.0)
        self._compactors: dict[str, Compactor] = {}
        self._compactor_jobs: dict[str, Background] = {}
        self._inspector: Inspector | None = None
        self._gossip: ReplicaGossip | None = None
        self._local: LocalReplica | None = None
        self._is_following = False

    async def open(self) -> None:
        runtime = self.runtime
        frontier = None
        if runtime.node and self.maps:
            await self._open_replicas()
        causal = [name for name, each in self.maps.items() if each._log == CAUSAL]
        if causal and self.followers:
            secret = runtime.ports.entropy.secret(16)
            counters = self.messenger.counters
            frontier = Frontier(runtime.name, self.followers[CAUSAL], counters, causal[0], secret)
        store = runtime.ports.store
        entropy = runtime.ports.entropy
        outboxes = {
            log: ReplicaOutbox(store, entropy, compactor) for log, compactor in self._compactors.items()
        }
        eventual = MergedBinding(runtime, self.messenger, self._local, outboxes)
        causal_access = CausalAccess(runtime, self.messenger, self._local, outboxes, frontier)
        for each in self.maps.values():
            runtime.bindings[MergedBinding, each] = causal_access if each._log == CAUSAL else eventual
            # A transaction asks for the binding of a strong map, and gets this error instead.
            runtime.bindings.refuse(each, each._no_transactions)

    async def _open_replicas(self) -> None:
        runtime = self.runtime
        log = self.runtime.ports.log
        if log is None:
            raise Unsupported(
                f"the map {min(self.maps)!r} keeps its changes in the engine's Log, and this engine has none",
                hint="add an engine with a Log, such as etcd+postgres",
            )
        storage = self.storage = await open_storage(
            runtime, dict.fromkeys(each._log for each in self.maps.values())
        )
        for name, replica in storage.logs.items():
            follower = self.followers[name] = ReplicaFollower(runtime, log, replica)
            self._compactors[name] = Compactor(
                runtime, follower, [m for m in self.maps.values() if m._log == name]
            )
        self._local = LocalReplica(runtime.name, self.followers, self.messenger.counters)
        try:
            await self._connect(storage)
        except Unavailable:
            # Starting without the engine needs an existing replica, which is merely stale. An empty replica
            # would return wrong results.
            has_replicas = all(each.logged.generation for each in storage.logs.values())
            if runtime.ports.connected is None and not has_replicas:
                raise
            for each in self.maps.values():
                remembered = storage.meta.get(f"declared/{each.name}")
                if remembered:
                    check_against_disk(each, remembered, storage.directory)
            later = partial(self._connect_later, storage)
            self._background.run("reading the Log of eventual and causal maps", later)
        serve_clients(self._local, self.messenger)
        self.messenger.serve("type", str, self._serve_type)
        gossip = self._gossip = ReplicaGossip(runtime, self.messenger, storage, self.followers)
        self._inspector = Inspector(
            runtime, self.messenger, storage, self.followers, gossip, background=self._background
        )
        COPIES.make(runtime, tuple(self.followers))

    async def _serve_type(self, name: str) -> Shape:
        if name not in self.maps:
            raise Unavailable(f"{self.runtime.name} does not declare the map {name!r:.80}")
        return shape_of(self.maps[name]._kind)

    async def _connect(self, storage: Storage[Replica]) -> None:
        """Catch up with the engine, check the map declarations against it, and start following its Log."""
        for follower in self.followers.values():
            await follower.read_to_end()
        for each in self.maps.values():
            is_in_use = partial(self._is_in_use, each)
            declared = await check_declaration(self.runtime, each, each.consistency, is_in_use)
            with suppress(Unavailable):  # A node with a full disk still serves reads.
                await storage.put_meta(f"declared/{each.name}", declared)
        for follower in self.followers.values():
            self._background.run(f"following {follower.replica} in the engine", follower.run)
        self._is_following = True

    def _is_in_use(self, mapping: MergedMap[Any]) -> bool:
        others = (each for each in self._membership.members if each.id != self.runtime.id)
        keys = self.followers[mapping._log].replica.view.snapshot().items(f"{mapping.name}/")
        return any(mapping._log in COPIES.of(each) for each in others) or any(keys)

    async def _connect_later(self, storage: Storage[Replica]) -> None:
        try:
            await self._connect(storage)
        except InvalidConfiguration as error:
            self.runtime.fail(error)

    async def run(self) -> None:
        if self.storage is None or self._gossip is None:
            return
        await self._compare_clocks()  # This must happen before the first write.
        background = self._background
        background.run(
            "choosing the compactors of eventual and causal maps", partial(self._follow_members, self._gossip)
        )
        await self._gossip.greet()
        background.run("comparing clocks", self._follow_clock)
        background.every(
            "gossiping", self.runtime.config.gossip_s or _GOSSIP_S, partial(self._gossip_round, self._gossip)
        )
        background.every("maintaining the replica", 1, partial(self._maintain, self.storage))
        background.every("adopting unused replicas", 2, Orphans(self.runtime, self.storage).adopt)

    async def _gossip_round(self, gossip: ReplicaGossip) -> None:
        if gossip.is_needed or not self._is_following:
            # Run in the background, so that a dead peer does not delay the next round.
            self._background.run("exchanging changes with a peer", gossip.exchange)
        else:
            self.messenger.channels.retain(())

    async def _maintain(self, storage: Storage[Replica]) -> None:
        if self._local is not None:
            self._local.expire()
        await storage.maintain()

    async def _compare_clocks(self) -> None:
        cluster = self.runtime.bindings[ClusterClock]
        now = await cluster.now()
        self.messenger.clock.follow(now, doubt_s=await cluster.after(0) - cluster.time())

    async def _follow_clock(self) -> NoReturn:
        while True:
            await asyncio.sleep(_CLOCK_S)
            await self._compare_clocks()

    async def _follow_members(self, gossip: ReplicaGossip) -> NoReturn:
        """On each membership change, start or stop this node's compactors, and save peers for gossip.

        Each log is compacted by the serving node with the lowest id among those that replicate it.
        """
        changed = asyncio.Event()
        self._membership.followers.append(lambda _: changed.set())
        while True:
            changed.clear()
            members = list(self._membership.members)
            me = self.runtime.id
            before = [each for each in members if each.id < me and each.state is MemberState.SERVING]
            for log, compactor in self._compactors.items():
                is_mine = self._membership.membership.joined and not any(
                    log in COPIES.of(each) for each in before
                )
                if is_mine and log not in self._compactor_jobs:
                    self._compactor_jobs[log] = Background(
                        self.runtime.ports.entropy.random, longest_pause_s=5.0
                    )
                    for name, job in compactor.jobs().items():
                        self._compactor_jobs[log].run(f"{name} of {compactor.follower.replica}", job)
                elif not is_mine and log in self._compactor_jobs:
                    await self._compactor_jobs.pop(log).stop()
            await gossip.remember()
            await changed.wait()
            await asyncio.sleep(_SETTLE_S * (1 + len(members) / 10))

    async def reports(self, *, with_census: bool = False) -> dict[str, ReplicaReport | None]:
        """Request a report from every node that has replicas.

        A member that does not respond maps to None; any other node that does not respond is omitted. Nodes
        that cannot reach the engine are not members, so each report also lists the peers that its node knows.
        """
        members = {e.name: Contact(e.name, e.address) for e in self._membership.members if COPIES.of(e)}
        me = [Contact(self.runtime.name, self.runtime.address)] if self.followers else []
        found: dict[str, ReplicaReport | None] = dict.fromkeys(members)

        async def ask(node: Contact) -> list[Contact]:
            with suppress(CoterieError):
                report = await self._report_of(node, with_census=with_census)
                found[node.name] = report
                return report.peers
            return []

        gossip_peers = self._gossip.peers() if self._gossip else []
        nodes = {each.name: each for each in [*self.contacts, *gossip_peers, *members.values(), *me]}
        named: dict[str, Contact] = {}
        for peers in await asyncio.gather(*map(ask, nodes.values())):
            named |= {each.name: each for each in peers}
        await asyncio.gather(*(ask(each) for name, each in named.items() if name not in nodes))
        return dict(sorted(found.items()))

    async def _report_of(self, node: Contact, *, with_census: bool) -> ReplicaReport:
        """Request one node's report. A member without peers gets the request through the engine."""
        timeout_s = TIMEOUT_S.get()
        for member in self._membership.members:
            if member.name == node.name and is_on_foreign_loopback(self.runtime, member):
                return await self.messenger.ask_member(
                    member, "report", with_census, ReplicaReport, timeout_s
                )
        return await self.messenger.ask(node, "report", with_census, ReplicaReport, timeout_s)

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        reports = {node: report for node, report in (await self.reports()).items() if report}
        found = [
            _CHECKS.finding("replica_failing", f"{node} does not accept changes: {report.disk_problem}", node)
            for node, report in reports.items()
            if report.disk_problem
        ]
        for name, mapping in sorted(self.maps.items()):
            copies = {
                node: each.logs[mapping._log] for node, each in reports.items() if mapping._log in each.logs
            }
            if not copies:
                continue
            node = max(copies, key=lambda node: copies[node].waiting_s)
            slowest = copies[node]
            if slowest.waiting_s >= LAG_S:
                held = f"{counted(slowest.undelivered, 'change')} of the map {name}"
                summary = f"{node} has not delivered {held} for {span(slowest.waiting_s)}"
                found.append(_CHECKS.finding("replica_lag", summary, name))
        return found

    def status(self) -> Mapping[str, Any]:
        return {} if self._inspector is None else self._inspector.status()

    def collect(self) -> Iterable[Family]:
        return () if self._inspector is None else self._inspector.collect()

    async def leave(self) -> None:
        """Wait for this node's undelivered changes to reach the engine.

        A node that cannot deliver them exits with an error, because its disk may be discarded with it.
        """
        if self.storage is None:
            return
        with suppress(TimeoutError, CoterieError):
            async with asyncio.timeout(_LEAVE_S):
                for follower in self.followers.values():
                    if follower.replica.staged.changes:
                        await follower.replica.flush()
                    await follower.delivered(follower.replica.view.ahead.copy())
        error = _undelivered_error(self.storage)
        if error:
            _log.error("%s", error)

    async def close(self) -> None:
        await self._background.stop()
        for jobs in self._compactor_jobs.values():
            await jobs.stop()
        await self.messenger.channels.close()
        if self.storage is not None:
            await self.storage.close()
            # This is not done in `leave`: without the engine, the leave timeout may expire before this
            # block's turn.
            self.runtime.left_behind = _undelivered_error(self.storage)


def _undelivered_error(storage: Storage[Replica]) -> Unavailable | None:
    left = sum(len(each.own) for each in storage.logs.values())
    if not left:
        return None
    return Unavailable(
        f"{left:,} of this node's changes to eventual or causal maps have not reached the engine",
        hint=f"they are in {storage.directory}: start a node on it again",
    )
