"""One node's part of the protocol, message by message."""

import msgspec
import pytest

from coterie.errors import InvalidConfiguration
from coterie.peers.detection.config import DetectionConfig
from coterie.peers.detection.gossip import Gossip, OutgoingMessage, StateChange
from coterie.peers.detection.messages import (
    Ack,
    Heartbeat,
    LoadReport,
    Nack,
    NodeHealth,
    Ping,
    PingRequest,
    Rumor,
    decode,
    encode,
)
from coterie.peers.detection.table import Peer

pytestmark = pytest.mark.ci

CONFIG = DetectionConfig()


def peers(*ids: str) -> dict[str, Peer]:
    return {id_: Peer(id_, id_.upper(), f"{id_}:1") for id_ in ids}


def gossip(*others: str, config: DetectionConfig = CONFIG) -> Gossip:
    node = Gossip(Peer("me", "ME", "me:1"), config, now=0.0, chance=lambda bound: 0)
    node.sync(peers("me", *others))
    node.take_changes()
    return node


def alive(id_: str, incarnation: int = 0) -> Rumor:
    return Rumor(id_, NodeHealth.ALIVE, incarnation, "", id_.upper(), f"{id_}:1")


def suspect(id_: str, incarnation: int = 0, by: str = "b") -> Rumor:
    return Rumor(id_, NodeHealth.SUSPECT, incarnation, by)


def dead(id_: str, incarnation: int = 0, by: str = "b") -> Rumor:
    return Rumor(id_, NodeHealth.DEAD, incarnation, by)


def beat(sender: str, *rumors: Rumor) -> Heartbeat:
    return Heartbeat(sender, (), rumors)


def of(kind: type, sends: list[OutgoingMessage]) -> list[OutgoingMessage]:
    return [send for send in sends if isinstance(send.message, kind)]


def run(node: Gossip, until: float) -> list[OutgoingMessage]:
    """Tick on time, without an answer from anybody."""
    sent = []
    while node.next_at <= until:
        sent += node.tick(node.next_at)
    return sent


def test_each_period_sends_heartbeats_and_one_probe() -> None:
    sent = gossip("a", "b", "c", "d", "e").tick(0.0)
    (ping,) = of(Ping, sent)
    beaten = {send.to for send in sent}
    assert beaten >= set(gossip("a", "b", "c", "d", "e").table.after(3)), "a probe is as good as a heartbeat"
    assert len(sent) == len(beaten) <= 4
    assert ping.message.to == ping.to  # type: ignore[union-attr]
    assert ping.address == f"{ping.to}:1"


def test_only_the_addressed_node_answers_a_ping() -> None:
    node = gossip("a")
    (ack,) = node.received(Ping("a", (), (), 7, "me"), 0.1)
    assert (ack.to, ack.message.number) == ("a", 7)  # type: ignore[union-attr]
    assert node.received(Ping("a", (), (), 7, "who had my address before"), 0.1) == []


def test_an_unknown_node_that_pings_is_added_and_answered() -> None:
    node = gossip()
    (ack,) = node.received(Ping("x", (), (alive("x"),), 1, "me"), 0.1)
    assert ack.address == "x:1"
    assert node.take_changes() == [StateChange("x", None, NodeHealth.ALIVE)]


def test_an_unresponsive_node_is_probed_indirectly_and_then_suspected() -> None:
    node = gossip("a", "b", "c", "d", "e")
    (ping,) = of(Ping, node.tick(0.0))
    asks = of(PingRequest, run(node, 0.2))
    assert len(asks) == 3
    assert {ask.message.target for ask in asks} == {ping.to}  # type: ignore[union-attr]
    assert ping.to not in {ask.to for ask in asks}
    number = ping.message.number  # type: ignore[union-attr]
    for ask in asks:
        node.received(Nack(ask.to, (), (), number), 0.4)
    run(node, 0.5)
    assert node.state(ping.to) is NodeHealth.SUSPECT
    assert node.health.score == 0


def test_an_ack_to_an_indirect_probe_keeps_the_node_alive() -> None:
    node = gossip("a", "b", "c", "d", "e")
    (ping,) = of(Ping, node.tick(0.0))
    ask = of(PingRequest, run(node, 0.2))[0]
    node.received(Ack(ask.to, (), (), ping.message.number), 0.4)  # type: ignore[union-attr]
    run(node, 0.49)
    assert node.state(ping.to) is NodeHealth.ALIVE
    assert node.statistics.failed == 0


def test_an_indirect_prober_replies_with_an_ack_or_a_nack() -> None:
    node = gossip("a", "b", "c")
    (ping,) = node.received(PingRequest("a", (), (), 41, "b"), 0.0)
    assert (ping.to, type(ping.message)) == ("b", Ping)
    (ack,) = node.received(Ack("b", (), (), ping.message.number), 0.1)  # type: ignore[union-attr]
    assert (ack.to, type(ack.message), ack.message.number) == ("a", Ack, 41)  # type: ignore[union-attr]
    node.received(PingRequest("a", (), (), 42, "b"), 1.0)
    (nack,) = of(Nack, run(node, 1.2))
    assert (nack.to, nack.message.number) == ("a", 42)  # type: ignore[union-attr]
    (nack,) = node.received(PingRequest("a", (), (), 43, "nobody"), 1.3)
    assert isinstance(nack.message, Nack)


def test_a_node_that_gets_no_acks_first_doubts_its_own_health() -> None:
    node = gossip("a", "b", "c", "d", "e")
    (ping,) = of(Ping, node.tick(0.0))
    again = of(Ping, run(node, 0.5))
    assert node.state(ping.to) is NodeHealth.ALIVE
    assert node.health.score == 1
    assert ping.to in {send.to for send in again}
    run(node, 2.0)
    assert node.state(ping.to) is NodeHealth.ALIVE, "it gets more time with each probe"
    run(node, 20.0)
    assert node.state(ping.to) in {NodeHealth.SUSPECT, NodeHealth.DEAD}


def test_a_late_ack_keeps_the_node_alive() -> None:
    node = gossip("a", "b", "c", "d", "e")
    (ping,) = of(Ping, node.tick(0.0))
    for late in (1.4, 4.9):
        run(node, late)
        node.received(Ack(ping.to, (), (), ping.message.number), late)  # type: ignore[union-attr]
        again = [send for send in of(Ping, run(node, late + 0.1)) if send.to == ping.to]
        ping = again[0] if again else ping
    assert node.state(ping.to) is NodeHealth.ALIVE
    assert ping.to not in node._silent


def test_without_indirect_probers_two_failed_probes_cause_a_suspicion() -> None:
    node = gossip("a")
    run(node, 0.5)
    assert node.state("a") is NodeHealth.ALIVE
    run(node, 0.7)
    assert node.state("a") is NodeHealth.SUSPECT


def test_a_node_refutes_rumors_about_itself() -> None:
    node = gossip("a", "b")
    node.received(beat("a", suspect("me")), 0.1)
    assert node.me.incarnation == 1
    told = [rumor for send in node.tick(0.2) for rumor in send.message.rumors]
    assert alive("me", 1).incarnation in {rumor.incarnation for rumor in told if rumor.id == "me"}
    node.received(beat("a", suspect("me")), 0.3)
    assert node.me.incarnation == 1, "that one is refuted already"
    node.received(beat("a", dead("me", 5)), 0.3)
    assert node.me.incarnation == 6


def test_a_rumor_with_an_irrefutable_incarnation_is_ignored() -> None:
    """Others would drop each message with an incarnation beyond the bound, and so all of this node."""
    node = gossip("b")
    node.received(beat("b", suspect("me", 2**53 - 1)), 0.0)
    node.received(beat("b", suspect("me", 2**53)), 0.0)
    sent = run(node, 5.0)
    assert any(rumor.id == "me" for send in sent for rumor in send.message.rumors)
    assert [decode(encode(send.message)) for send in sent] == [send.message for send in sent]
    other = gossip("b")
    other.received(beat("c", dead("b", 2**53)), 0.0)
    assert other.state("b") is NodeHealth.ALIVE


def test_a_suspicion_ends_in_death_unless_it_is_refuted() -> None:
    node = gossip("a", "b", "c")
    node.received(beat("b", suspect("a"), suspect("c")), 0.0)
    node.received(beat("b", alive("c", 1)), 0.1)
    assert (node.state("a"), node.state("c")) == (NodeHealth.SUSPECT, NodeHealth.ALIVE)
    least_s, most_s = CONFIG.suspicion_s(4)
    assert (least_s, most_s) == (2.0, 12.0)
    node._suspicions["a"].confirm("c")
    node._suspicions["a"].confirm("me")
    assert node._suspicions["a"].until == pytest.approx(2.0)
    node._apply(dead("a"), 2.0)
    assert node.state("a") is NodeHealth.DEAD
    node.received(beat("b", alive("a", 0)), 2.1)
    assert node.state("a") is NodeHealth.DEAD, "old news revives nobody"
    node.received(beat("b", alive("a", 1)), 2.2)
    assert node.state("a") is NodeHealth.ALIVE


def test_each_confirmation_makes_a_suspicion_shorter() -> None:
    node = gossip("a", "b", "c", "d", "e", "f")
    node.received(beat("b", suspect("a", by="b")), 0.0)
    ends = [node._suspicions["a"].until]
    for by in ("c", "c", "d", "e", "f"):
        node.received(beat("b", suspect("a", by=by)), 0.1)
        ends.append(node._suspicions["a"].until)
    assert ends[0] == pytest.approx(12.0)
    assert ends[0] > ends[1] == ends[2] > ends[3] > ends[4] == ends[5] == pytest.approx(2.0)


def test_a_node_that_has_left_stays_gone() -> None:
    node = gossip("a", "b")
    node.received(beat("b", Rumor("a", NodeHealth.LEFT, 0)), 0.0)
    node.received(beat("b", alive("a", 99), suspect("a", 99), dead("a", 99)), 0.1)
    assert node.state("a") is NodeHealth.LEFT


def test_a_leaving_node_announces_it_and_then_sends_nothing() -> None:
    node = gossip("a", "b", "c")
    farewell = node.leave()
    assert len(farewell) == 3
    assert all(Rumor("me", NodeHealth.LEFT, 0) in send.message.rumors for send in farewell)
    assert node.tick(99.0) == node.leave() == node.received(Ping("a", (), (), 1, "me"), 99.0) == []


def test_missing_heartbeats_trigger_an_immediate_probe() -> None:
    config = DetectionConfig(period_s=100, timeout_s=0.2, phi=8)  # Nobody's turn comes within this test.
    node = gossip("a", "b", config=config)
    node.tick(node.next_at)
    for number in (1, 2):
        node.received(Ack("a", (), (), number), 0.1)
    for now in range(50, 1000, 100):
        node.received(beat("a"), now)
    quiet = node.phi("a", 1000.0)
    assert quiet is not None
    assert quiet < 1
    loud = node.phi("a", 1300.0)
    assert loud is not None
    assert loud > 8
    node._period_at, node._looked_at = 9999.0, 1000.0
    del node._phis["b"]
    node._probes.clear()
    node._plan()
    assert 1050 < node.next_at < 1250
    assert [send.to for send in of(Ping, node.tick(node.next_at))].count("a") == 1


def test_a_node_does_not_suspect_others_because_of_its_own_pause() -> None:
    node = gossip("a", "b", "c")
    run(node, 1.0)
    for id_ in node.watched:
        node.received(beat(id_), 1.0)
    node.received(beat("b", suspect("a")), 1.0)
    until = node._suspicions["a"].until
    probes = node.statistics.failed
    node.tick(61.0)
    assert node.statistics.paused == 1
    assert node._suspicions["a"].until > until + 59
    assert node.statistics.failed == probes, "no probe failed: nobody was there to hear the answer"
    assert all(phi.phi(61.0) < CONFIG.phi for phi in node._phis.values())


def test_a_non_member_is_tracked_while_it_responds_and_evicted_when_dead() -> None:
    node = gossip("a", "b")
    node.sync({"a": None})
    node.tick(0.0)
    assert node.state("a") is NodeHealth.ALIVE, "it may be cut off from the Store alone"
    node.received(beat("b", dead("a")), 1.0)
    run(node, 60.0)
    assert node.state("a") is NodeHealth.DEAD
    run(node, 62.0)
    assert node.state("a") is None


def test_a_member_declared_dead_is_contacted_so_that_it_can_refute() -> None:
    node = gossip("a", "b")
    node.received(beat("b", dead("a")), 0.0)
    visits = [send for send in run(node, 5.0) if send.to == "a"]
    assert visits
    assert all(
        any(rumor.id == "a" and rumor.state is NodeHealth.DEAD for rumor in v.message.rumors) for v in visits
    )


def test_node_loads_are_reported_and_gossiped() -> None:
    node = gossip("a", "b", "c")
    node.loads.load = 7
    node.received(
        Heartbeat("a", (LoadReport("a", 5, 50), LoadReport("b", 9, 90), LoadReport("?", 1, 1)), ()), 0.0
    )
    node.received(Heartbeat("b", (LoadReport("a", 4, 40),), ()), 0.0)
    assert (node.loads.get("a"), node.loads.get("b"), node.loads.get("?")) == (50, 90, None)
    told = {report for send in node.tick(0.0) for report in send.message.loads}
    assert told == {LoadReport("me", 1, 7), LoadReport("a", 5, 50), LoadReport("b", 9, 90)}


def test_messages_are_bounded_and_foreign_bytes_are_refused() -> None:
    message = Ping("me", (LoadReport("me", 1, 2),), (alive("a"), suspect("b")), 3, "a")
    assert decode(encode(message)) == message
    no_text = b"\x94\x00\xa1\xff\x90\x90"
    for wrong in (b"", b"\x90", no_text, encode((1, "x")), encode((0, "x" * 65, (), ())), encode(9)):  # type: ignore[arg-type]
        with pytest.raises(msgspec.DecodeError):
            decode(wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        {"period_s": 0},
        {"timeout_s": 0.5},
        {"watchers": 17},
        {"max_rumors": 0},
        {"phi": 0},
        {"spread": 0.5},
        {"max_members": 0},
    ],
)
def test_a_configuration_that_cannot_work_is_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(InvalidConfiguration):
        DetectionConfig(**wrong)  # type: ignore[arg-type]
