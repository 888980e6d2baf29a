"""Each finding of the doctor, provoked on running nodes. Hours pass by moving their wall clock.

Certificates, transactions in doubt and dropped log lines are provoked next to their own fixtures:
in test_enrollment.py, test_two_phase_processes.py and test_process_logs.py.
"""

import asyncio
import shlex
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import click
import msgspec
import pytest

from coterie import App, CoterieError, Retry, SchedulePolicy
from coterie._core.cluster.members import members_of
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.kernel.runtime import Runtime
from coterie._core.kernel.secrets import read_secret
from coterie._core.node import Node, NodeConfig, connect
from coterie._core.system import SystemClock
from coterie._ops.cli.extensions import WORDS, installed_extensions
from coterie._ops.cli.main import _cli
from coterie._ops.doctor.checks import CHECKS, DoctorChecks
from coterie._ops.doctor.diagnosis import Facts, Finding, diagnose
from coterie._ops.doctor.doctor import doctor, gather
from coterie._ops.reports import health
from coterie.errors import Outcome, Unavailable
from coterie.events import Topic
from coterie.peers import PeersBlock
from coterie.peers.detection import DetectionBlock
from coterie.services import Policy, client, service
from coterie.services.resilience import BreakerConfig, QueueConfig, RetryBudgetConfig
from coterie.testing import Cluster

ALL_CHECKS = DoctorChecks(
    CHECKS | {name: check for each in installed_extensions() for name, check in each.checks.items()}
)


class Shifted(SystemClock):
    ahead_s = 0.0

    def time(self) -> float:
        return time.time() + self.ahead_s


def app_with_peers() -> App:
    app = App("a")
    app.use(PeersBlock)
    return app


class Clinic(Cluster):
    def __init__(self, app: App, nodes: int = 1, engine: str | None = None) -> None:
        super().__init__(app, nodes=nodes, lease_s=60, engine=engine)
        self._clock = self.clock = Shifted()

    async def add(self, *, zone: str = "", weight: float = 1.0) -> Node:
        node = await super().add()
        while any(node.id not in {m.id for m in members_of(each.runtime)} for each in self.nodes):
            await asyncio.sleep(0.01)
        return node

    async def findings(self, runtime: Runtime | None = None) -> list[Finding]:
        causes = (await doctor(runtime or self.nodes[0].runtime)).findings
        return [each for cause in causes for each in (cause, *cause.symptoms)]

    async def checks(self) -> list[str]:
        return [each.check for each in await self.findings()]

    async def finds(self, check: str, text: str = "", runtime: Runtime | None = None) -> Finding:
        deadline = time.monotonic() + 120
        while True:
            findings = await self.findings(runtime)
            for each in findings:
                if each.check == check and text in each.summary:
                    return each
            seen = [f"{each.check}: {each.summary}" for each in findings]
            assert time.monotonic() < deadline, f"expected {check} with {text!r}, got {seen}"
            await asyncio.sleep(0.05)

    async def recovers(self, check: str) -> None:
        while check in await self.checks():
            await asyncio.sleep(0.05)

    async def expire(self, id_: str) -> None:
        """End a node's lease now, instead of in a minute."""
        membership = self.nodes[0].runtime.block(MembershipBlock).membership
        await self.nodes[0].runtime.ports.store.revoke(await membership.lease_of(id_))
        while id_ in membership.view.members:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(("query", "checks"), [("", []), ("?synchronous=normal", ["engine_without_sync"])])
async def test_a_healthy_cluster_has_no_finding_unless_sync_is_off(
    tmp_path: Path, query: str, checks: list[str]
) -> None:
    async with Clinic(App("a"), 2, f"sqlite:///{tmp_path}/a.db{query}") as clinic:
        leaving = clinic.nodes.pop()
        await leaving.drain()
        await leaving.close()
        assert await clinic.checks() == checks


@pytest.mark.ci
async def test_the_doctor_reports_a_silent_a_dead_and_a_crash_looping_node() -> None:
    async with Clinic(App("a"), 2) as clinic:
        for deaths in range(3):
            dead = await clinic.kill(1)
            assert (await clinic.finds("node_silent")).subjects == ("a-2",)
            await clinic.expire(dead.id)
            if deaths < 2:
                assert (await clinic.finds("node_dead")).command == "coterie run TARGET --name a-2"
                clinic._started = 1
                await clinic.add()
                await clinic.finds("node_restarted")
        assert (await clinic.checks())[0] == "crash_loop"


async def test_one_broken_link_is_found_although_gossip_routes_around_it() -> None:
    async with Clinic(app_with_peers(), 3) as clinic:
        clinic.network.cut("a-2", "a-3")
        await clinic.finds("partition", "a-2 cannot reach a-3")
        clinic.network.heal("a-2", "a-3")
        await clinic.recovers("partition")


async def test_a_large_cluster_delays_its_pings_until_a_caller_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_FEW_PEERS", 1)
    monkeypatch.setattr(health, "_SPREAD_S", 3600.0)
    async with Clinic(app_with_peers(), 3) as clinic:
        ping = Mock(wraps=health.PING.ask)
        monkeypatch.setattr(health, "PING", Mock(ask=ping))  # Failure detection pings too.
        await clinic.checks()
        assert not ping.called
        token = TIMEOUT_S.set(60.0)
        await clinic.checks()
        TIMEOUT_S.reset(token)
        assert ping.call_count == 6
        monkeypatch.setattr(health, "_SPREAD_S", 0.05)
        clinic.network.cut("a-2", "a-3")
        await clinic.finds("partition", "a-2 cannot reach a-3")


async def test_a_node_that_answers_calls_but_no_gossip_is_suspected() -> None:
    async with Clinic(app_with_peers(), 2) as clinic:
        await clinic.nodes[1].runtime.block(DetectionBlock).close()
        clinic.nodes[1].runtime.on_datagram = lambda _body, _peer: None
        await clinic.finds("node_suspected", "a-2 responds")


@pytest.mark.ci
async def test_the_doctor_reports_that_no_node_answers() -> None:
    async with Clinic(app_with_peers()) as clinic:
        ports = msgspec.structs.replace(clinic.nodes[0].runtime.ports, wire=clinic.network._wire("laptop"))
        async with connect(clinic.app, config=NodeConfig(), ports=ports) as connection:
            clinic.network.cut("laptop", "a-1")
            [status] = await connection.status(timeout_s=60)
            assert status.facts is not None, "a peer that cannot be reached is asked through the engine"
            await clinic.nodes[0].runtime.inbox.close()
            await clinic.finds("all_silent", runtime=connection.runtime)
            await clinic.nodes.pop().close()
            await clinic.finds("no_nodes", runtime=connection.runtime)


async def test_the_doctor_reports_an_unreachable_engine_as_the_root_cause() -> None:
    async with Clinic(App("a")) as clinic:
        await clinic.nodes[0].runtime.ports.engines[0].close()
        await clinic.finds("engine_unreachable", "a-1 cannot reach")
        await clinic.finds("unchecked", "locks")
        await clinic.finds("node_not_ready")
        cause = await clinic.finds("engine_unreachable")
        assert {"unchecked", "node_not_ready"} <= {each.check for each in cause.symptoms}


async def test_the_doctor_reports_clock_skew() -> None:
    async with Clinic(App("a")) as clinic:
        clinic._clock = fast = Shifted()
        await clinic.add()
        assert "clocks_apart" not in await clinic.checks()
        fast.ahead_s = 600
        await clinic.finds("clocks_apart", "The clock of a-2 is 10 min ahead of that of a-1.")


async def test_versions_may_be_mixed_for_less_than_a_day() -> None:
    old, new = App("a"), App("a")
    Topic(old, "orders", int)
    Topic(new, "orders", float)
    async with Clinic(old) as clinic:
        clinic.app, clinic.clock.ahead_s = new, 30 * 86400
        await clinic.add()
        clinic.clock.ahead_s += 80_000
        assert "mixed_versions" not in await clinic.checks()
        clinic.clock.ahead_s += 7000
        assert (await clinic.finds("mixed_versions", "the topic orders for 24 h")).subjects == ("a-1",)


async def test_locks() -> None:
    app, both = App("a"), asyncio.Barrier(2)

    async def take(first: str, second: str) -> None:
        async with app.lock(first):
            await both.wait()
            async with app.lock(second, wait_s=None):
                pass

    async with Clinic(app) as clinic:
        async with app.lock("restock"):
            assert "lock_held" not in await clinic.checks()
            clinic.clock.ahead_s = 3600
            assert (await clinic.finds("lock_held")).command.endswith("--force restock")
        tasks = [asyncio.create_task(take(*names)) for names in ("xy", "yx")]
        await clinic.finds("deadlock")
        await cancel_and_wait(tasks)


@pytest.mark.ci
async def test_the_doctor_reports_stalled_work(caplog: pytest.LogCaptureFixture) -> None:
    app, go = App("a"), asyncio.Event()
    orders = Topic(app, "orders", int, partitions=1)

    @orders.subscribe(group="shipping", retry=Retry(attempts=1))
    async def ship(order: int) -> None:
        raise KeyError(order)

    @orders.subscribe(group="mail")
    async def mail(order: int) -> None:
        await go.wait()

    @app.workflow
    async def checkout() -> None:
        raise ZeroDivisionError

    @app.every(0.2, policy=SchedulePolicy(tries=1))
    async def report() -> None:
        if not go.is_set():
            raise OSError("no paper")

    async with Clinic(app) as clinic:
        await orders.publish(7)
        await checkout.options(id="o-1").start()
        parked = await clinic.finds("parked_workflows", "ZeroDivisionError")
        assert parked.command == "coterie runs show TARGET checkout/o-1"
        await clinic.finds("dead_letters", "1 dead letter. The group shipping failed with KeyError: 7")
        await clinic.finds("schedule_failed", "no paper")
        assert not {"lag", "errors"} & {*await clinic.checks()}
        clinic.clock.ahead_s = 600
        await clinic.finds("lag", "The group mail is 1 event and 10 min behind on orders")
        go.set()
        await clinic.recovers("lag")
        await clinic.recovers("schedule_failed")
    assert [each.exc_info[0] for each in caplog.records if each.exc_info].count(ZeroDivisionError) == 1


async def test_the_doctor_reports_failing_calls() -> None:
    provider, app, healthy = App("a"), App("a"), asyncio.Event()

    @service(provider, limit=1, queue=QueueConfig(length=0))
    class Bank:
        async def charge(self) -> None:
            await asyncio.sleep(0.001)
            if not healthy.is_set():
                raise Unavailable("closed", outcome=Outcome.NOT_APPLIED)

        async def refund(self) -> None:
            raise KeyError("card")

    policy = Policy(
        retry=Retry(base_s=0.001),
        retry_budget=RetryBudgetConfig(burst=1),
        breaker=BreakerConfig(open_s=0.05, longest_open_s=0.05),
    )
    bank = client(app, Bank, policy=policy)
    async with Clinic(app) as clinic:
        clinic.app = provider
        await clinic.add()
        with suppress(CoterieError):
            await bank.refund()
        await clinic.finds("errors", "Bank.refund failed with KeyError")
        while not {"retry_budget", "breaker_open", "overload"} <= {*await clinic.checks()}:
            await asyncio.gather(bank.charge(), bank.charge(), return_exceptions=True)
        healthy.set()
        while "breaker_open" in await clinic.checks():
            await asyncio.gather(bank.charge(), asyncio.sleep(0.02), return_exceptions=True)


async def test_errors_that_are_sent_or_stored_hold_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """The doctor may run on a machine that does not know the secrets, and so cannot mask them."""
    monkeypatch.setenv("LEAKY", "leaky-password")
    app = App("a")
    secret, orders = read_secret("a key", env="LEAKY")[0], Topic(app, "orders", int, partitions=1)

    async def leak(_: int) -> None:
        raise ValueError(secret)

    orders.subscribe(group="g", retry=Retry(attempts=1))(leak)
    app.every(0.1, policy=SchedulePolicy(tries=1))(leak)
    flow = app.workflow(leak)
    async with Clinic(app) as clinic:
        await orders.publish(1)
        await flow.start(1)
        for check in ("dead_letters", "parked_workflows", "schedule_failed"):
            await clinic.finds(check)
        facts = await gather(clinic.nodes[0].runtime)
    failure = app._errors.to_failure(ValueError(secret))
    assert secret not in repr(facts) + failure.message + failure.traceback


async def test_runs_wait_in_a_queue_that_no_node_serves(tmp_path: Path) -> None:
    app = App("a")
    heavy, _ = app.queue("heavy"), app.queue("light")

    @app.task
    async def work() -> None: ...

    @asynccontextmanager
    async def running(config: NodeConfig) -> AsyncIterator[Node]:
        await (node := Node(app, config)).start()
        try:
            yield node
        finally:
            await node.close()

    async def unserved() -> list[tuple[str, tuple[str, ...]]]:
        found = (await doctor(light.runtime)).findings
        return [(each.command, each.subjects) for each in found if each.check == "queue_unserved"]

    config = NodeConfig(engine=f"sqlite:///{tmp_path}/a.db", http="off", queues="light")
    async with running(config) as light, connect(app, config=config):
        await work.options(id="later", after_s=3600).start()
        assert await unserved() == []
        runs = [await work.options(id="1").start(), await work.options(id="2", queue=heavy).start()]
        assert await unserved() == [
            ("coterie run TARGET --queues=default", ("work/1",)),
            ("coterie run TARGET --queues=heavy", ("work/2",)),
        ]
        async with running(NodeConfig(engine=config.engine, http="off")):
            await asyncio.gather(*(run.result() for run in runs))
            assert await unserved() == []


def test_an_engine_that_only_answers_reads_may_be_full_without_saying_so() -> None:
    found = diagnose(Facts(0, [], {}, unwritable="it did not respond in time"))
    assert "disk may be full" in found[0].summary


def test_a_flood_of_findings_is_cut_short() -> None:
    flood = [ALL_CHECKS.finding("dead_letters", "An event has failed", f"t{n}", "g") for n in range(50)]
    found = diagnose(Facts(0, [], {}, checks=ALL_CHECKS, found=flood))
    assert [each.check for each in found] == ["no_nodes"] + ["dead_letters"] * 5
    assert found[-1].summary.endswith("There are 45 more like this.")


@pytest.mark.parametrize(
    "check", [name for name, each in ALL_CHECKS.items() if each.command.startswith("coterie")]
)
def test_the_command_line_takes_each_command_with_a_hostile_name(check: str) -> None:
    name = "--all; rm 'x"
    example = ALL_CHECKS.finding(
        check, "", name, "-key", "-later", kind="lock", token=1, tick=1, name=name, queue=name
    )
    words = shlex.split(example.command)[1:]
    command: click.Command = _cli
    while isinstance(command, click.Group):
        context = click.Context(command)
        context.meta[WORDS] = list(words)
        found = command.get_command(context, "list" if words[0] == "TARGET" else words.pop(0))
        assert found is not None
        command = found
    given = command.make_context(check, words).params.values()
    assert ("{" in ALL_CHECKS[check].command) == any(each in (name, (name,)) for each in given)
