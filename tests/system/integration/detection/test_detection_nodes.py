"""Detection between nodes, on memory and on TCP: a silent node is called last, whatever its lease."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from detection_place import Place, eventually, open_place

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.kernel.runtime import Runtime
from coterie.peers.detection import DetectionBlock
from coterie.services import ServiceBlock
from coterie.services.calling.binding import ServiceBinding
from coterie.services.catalog import services_of
from coterie.services.directory import ServiceEndpoint

pytestmark = pytest.mark.ci


def wires() -> pytest.MarkDecorator:
    return pytest.mark.parametrize("tcp", [False, True], ids=["memory", "tcp"])


def endpoints(runtime: Runtime) -> Sequence[ServiceEndpoint]:
    return runtime.block(ServiceBlock).directory.serving.get("Where", ())


def suspected(runtime: Runtime) -> set[str]:
    return {each.node for each in endpoints(runtime) if each.suspected}


def samples(place: Place, name: str) -> dict[tuple[str, ...], Any]:
    """Return what the node "a" has counted under a name."""
    (family,) = [family for family in place.nodes["a"]._metrics.collect() if family.name == name]
    return {sample.labels: sample.value for sample in family.samples}


@pytest.mark.nightly
@wires()
async def test_a_silent_node_is_suspected_by_all_and_stays_a_member(tcp: bool) -> None:
    async with open_place("a", "b", "c", tcp=tcp) as place:
        silent = await place.silence("b")
        await eventually(lambda: all(silent.id in place.suspects(name) for name in "ac"))
        await eventually(lambda: all(suspected(place.nodes[name].runtime) == {silent.id} for name in "ac"))
        assert all(place.nodes[name]._facts().members == 3 for name in "ac"), "that is for the Store to say"


@wires()
async def test_a_crashed_node_is_evicted_and_a_caller_forgets_it(tcp: bool) -> None:
    async with open_place("a", "b", "c", tcp=tcp) as place, place.calling() as connection:
        await eventually(lambda: len(endpoints(connection.runtime)) == 3)
        # Only a connection that was open can break.
        await eventually(lambda: place.nodes["a"].id in place.nodes["b"]._facts().detection.loads)
        place.network.kill("b")
        await place.nodes.pop("b").crash()
        await eventually(lambda: len(endpoints(connection.runtime)) == 2)
        assert {each.node for each in endpoints(connection.runtime)} == {n.id for n in place.nodes.values()}


async def test_a_node_with_the_wrong_key_declares_no_node_crashed() -> None:
    async with open_place(tcp=True) as place:
        a = await place.add("a", key="the-key-of-the-cluster")
        store = a.runtime.ports.store
        before = await store.get(f"place/member/{a.id}")
        b = await place.add("b", key="the-key-of-another-one")
        await eventually(lambda: a.id in place.suspects("b") and b.id in place.suspects("a"))
        assert before is not None
        assert await store.get(before.key) == before


@wires()
async def test_live_nodes_exchange_heartbeats_and_suspect_no_node(tcp: bool) -> None:
    async with open_place("a", "b", "c", tcp=tcp) as place:
        detectors = [node.runtime.block(DetectionBlock).detector for node in place.nodes.values()]
        for detector in detectors:
            assert detector is not None
            await eventually(lambda d=detector: d.gossip.statistics.probes > 10)
            await eventually(lambda d=detector: len(d.gossip.watched) == 2)
            await eventually(lambda d=detector: not d.suspected)


@wires()
async def test_a_caller_learns_from_the_nodes_which_nodes_are_suspected(tcp: bool) -> None:
    async with open_place("a", "b", "c", tcp=tcp) as place, place.calling() as connection:
        assert {await place.where.here() for _ in range(60)} == {"a", "b", "c"}
        silent = await place.silence("b")
        await eventually(lambda: suspected(connection.runtime) == {silent.id})
        where = services_of(place.app).services["Where"]
        router = connection.runtime.bindings[ServiceBinding, where].plans["here"].router
        now = asyncio.get_running_loop().time()
        router.update(endpoints(connection.runtime), now)
        alive = {place.nodes[name].wire_address for name in "ac"}
        chosen = {router.choose((), now=now, chance=n / 100).address for n in range(100)}
        assert chosen <= alive


async def test_an_unreachable_node_is_alive_again_once_it_is_reachable() -> None:
    async with open_place("a", "b", "c", "d") as place:
        lost = place.nodes["b"]
        for other in "acd":
            place.network.cut("b", other)
        await eventually(lambda: all(place.suspects(name).get(lost.id) == "dead" for name in "acd"))
        for other in "acd":
            place.network.heal("b", other)
        await eventually(lambda: not any(place.suspects(name) for name in "abcd"))


async def test_a_node_that_leaves_is_not_suspected() -> None:
    async with open_place("a", "b", "c") as place:
        gone = place.nodes.pop("b")
        await gone.drain()
        await gone.close()
        detector = place.nodes["a"].runtime.block(DetectionBlock).detector
        assert detector is not None
        seen = detector.gossip.statistics.probes
        await eventually(lambda: detector.gossip.statistics.probes > seen + 10)
        assert gone.id not in place.suspects("a")
        assert gone.id not in place.suspects("c")


async def test_a_node_that_is_no_member_any_more_is_still_seen() -> None:
    async with open_place("a", "b", "c") as place:
        node = place.nodes["b"]
        membership = node.runtime.block(MembershipBlock).membership
        await membership.close()  # It does not see itself gone, as if the store were out of reach.
        assert membership.me is not None
        await place.nodes["a"].runtime.block(MembershipBlock).membership.evict(membership.me)
        await eventually(lambda: place.nodes["a"]._facts().members == 2)
        detector = place.nodes["a"].runtime.block(DetectionBlock).detector
        assert detector is not None
        seen = detector.gossip.statistics.probes
        await eventually(lambda: detector.gossip.statistics.probes > seen + 10)
        expected = {node.id: f"b at {node.wire_address}"}
        await eventually(lambda: place.nodes["a"]._facts().detection.strangers == expected)  # type: ignore[union-attr]


async def test_failure_detection_can_be_turned_off() -> None:
    async with open_place() as place:
        node = await place.add("quiet", gossip_s=0)
        assert node._facts().detection is None
        async with place.calling():
            assert await place.where.here() == "quiet"


async def test_status_and_metrics_show_failure_detection() -> None:
    async with open_place("a", "b", "c") as place:
        silent = await place.silence("c")
        await eventually(lambda: silent.id in place.suspects("a"))
        wanted = {("heartbeat", "out"), ("heartbeat", "in"), ("ping", "out"), ("ack", "in")}
        await eventually(lambda: wanted <= samples(place, "coterie_detection_messages_total").keys())
        await eventually(lambda: samples(place, "coterie_detection_suspects") == {(): 1})
        await eventually(lambda: place.nodes["a"]._facts().detection.loads)  # type: ignore[union-attr]
        gossip = place.nodes["a"]._facts().detection
        assert gossip is not None
        assert set(gossip.loads) >= {place.nodes["b"].id}


async def test_garbage_is_counted_and_harms_nothing() -> None:
    async with open_place("a", "b") as place:
        for body in (b"", b"\xc1", b"\x90", b"x" * 1000):
            place.nodes["a"].runtime.block(DetectionBlock).datagram(body, "somebody")
        assert samples(place, "coterie_detection_messages_total")["unreadable", "in"] == 4
