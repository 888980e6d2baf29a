"""Actors behave the same when nodes cannot connect to each other. See also tests/deployment."""

import asyncio
from itertools import combinations
from typing import Any

import pytest
from actor_kit import ActorCluster, Pads, Refused, outcomes, virtual
from payload_codecs import Encrypting
from virtual import until

from coterie import App, Principal, acting_as, deadline, principal
from coterie._core.cluster.membership import MembershipBlock
from coterie.access import Role, grant
from coterie.actors import Actor, actor, reentrant
from coterie.errors import CallCycle, DeadlineExceeded, PermissionDenied, TooLarge
from coterie.services import client

pytestmark = pytest.mark.ci


async def isolate(cluster: ActorCluster) -> str:
    """Cut all links between the nodes, and return the key of an actor on the second node."""
    key = await cluster.key_on(1)
    for node in cluster.nodes:
        await node.runtime.block(MembershipBlock).membership.update(unreachable="a firewall")
    await asyncio.sleep(0.1)
    for first, second in combinations(cluster.nodes, 2):
        cluster.network.cut(first.name, second.name)
    return key


@virtual
async def test_results_and_declared_errors_arrive_and_leave_nothing_behind() -> None:
    async with Pads(nodes=2) as pads:
        pad = pads.pad(await isolate(pads))
        await pad.add("a")
        with pytest.raises(Refused, match="b"):
            await pad.add("b", refuse=True)
        assert await pad.add("c") == ["a", "c"]
        await asyncio.sleep(1)
        assert any("/inbox/to/" in write for write in pads.writes)
        assert not [key for key in await pads.keys() if "/inbox/to/" in key or "/inbox/responses/" in key]


@pytest.mark.parametrize("lost", ["/inbox/to/", "/inbox/responses/", "/actor/"])
@virtual
async def test_a_message_takes_effect_once_if_a_response_of_the_engine_is_lost(lost: str) -> None:
    async with Pads(nodes=2) as pads:
        pad = pads.pad(await isolate(pads))
        pads.once(lost, ("lost", 0))
        assert await pad.add("a") == ["a"]
        assert await pad.read() == ["a"]


@virtual
async def test_a_slow_message_runs_once_and_moves_on_when_its_node_dies() -> None:
    async with Pads(nodes=2) as pads:
        pad = pads.pad(await isolate(pads))
        await pad.add("a")
        await pad.slow("b", 4)
        assert pads.seen == ["a"]
        sending = asyncio.create_task(pad.slow("c", 1))
        await asyncio.sleep(0.5)
        await pads.kill(1)
        await sending
        assert await pad.read() == ["a", "b", "c"]


@virtual
async def test_a_deadline_and_a_cancellation_end_the_message() -> None:
    async with Pads(nodes=2) as pads:
        pad = pads.pad(await isolate(pads))
        with pytest.raises(DeadlineExceeded), deadline(1):
            await pad.slow("late", 3)
        sending = asyncio.create_task(pad.slow("cancelled", 3))
        await asyncio.sleep(1)
        sending.cancel()
        await asyncio.sleep(5)
        assert await pad.read() == []


@virtual
async def test_a_deadlock_across_nodes_is_found() -> None:
    async with Pads(nodes=2) as pads:
        here = await pads.key_on(0)
        there = await isolate(pads)
        ends = await outcomes(
            pads.pad(here).relay([there], pause_s=0.5), pads.pad(there).relay([here], pause_s=0.5)
        )
        assert sorted(isinstance(end, CallCycle) for end in ends) == [False, True]


@virtual
async def test_the_engine_holds_only_encoded_payloads(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Pads(nodes=2, codec=Encrypting()) as pads:
        pad = pads.pad(await isolate(pads))
        stored: list[bytes] = []
        commit = pads.store.commit

        async def recording(given: Any) -> int:
            stored.extend(put.value for put in given.puts if "/inbox/" in put.key)
            return await commit(given)

        monkeypatch.setattr(type(pads.store), "commit", lambda _store, given: recording(given))
        assert await pad.add("a secret") == ["a secret"]
        with pytest.raises(Refused):
            await pad.add("another secret", refuse=True)
    assert len(stored) == 4
    assert not [value for value in stored if b"secret" in value]


@virtual
async def test_permissions_and_the_principal_apply_and_sizes_are_limited() -> None:
    app = App("vault")

    owner = grant(app, Role("owner"), to=["user:ann"])

    @actor(app, allow=owner)
    class Safe(Actor[int]):
        async def whoami(self) -> str:
            return principal().name

        @reentrant
        async def echo(self, text: str, times: int) -> str:
            return text * times

    async with ActorCluster(app, nodes=2) as cluster:
        safe = client(app, Safe).for_key(await isolate(cluster))
        with acting_as(Principal("user", "ann")):
            assert await safe.whoami() == "ann"
        with acting_as(Principal("user", "eve")), pytest.raises(PermissionDenied):
            await safe.whoami()
        with pytest.raises(TooLarge, match=r"message for .*echo passes through the engine"):
            await safe.echo("x" * 2_000_000, 0)
        with pytest.raises(TooLarge, match=r"reply of .*echo passes through the engine"):
            await safe.echo("x", 2_000_000)


@virtual
async def test_a_periodic_reminder_goes_on_after_a_period_in_which_every_attempt_failed() -> None:
    async with Pads() as pads:
        pads.broken.add("tick")
        await pads.pad("a").later("tick", 0, 200)
        await asyncio.sleep(150)
        assert not [key for key in await pads.keys() if "/actor/step/" in key]
        pads.broken.clear()
        await until(pads.pad("a").read, 100, every_s=5)
