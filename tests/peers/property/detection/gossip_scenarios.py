"""What must hold of a crowd of machines."""

from itertools import islice, permutations

from gossip_network import Network, name

from coterie.peers.detection.config import DetectionConfig
from coterie.peers.detection.gossip import Gossip
from coterie.peers.detection.messages import Heartbeat, NodeHealth, Rumor
from coterie.peers.detection.table import Peer

__all__ = [
    "a_cut_link_is_no_death",
    "a_death_is_noticed",
    "a_sleeper_buries_nobody",
    "all_come_to_the_same_view",
    "halves_find_together",
    "messages_stay_small",
    "slow_nodes_blame_nobody",
    "the_pause_was_its_own",
]

DEFAULTS = DetectionConfig()


def all_come_to_the_same_view(config: DetectionConfig, heard: list[Rumor]) -> None:
    """Whatever the order of the news."""

    def view(order: list[Rumor]) -> dict[str, tuple[NodeHealth, int]]:
        node = Gossip(Peer("me", "me", "me:1"), config, now=0.0, chance=lambda bound: 0)
        node.sync({id_: Peer(id_, "x", "x:1") for id_ in "abcd"})
        for rumor in order:
            node.received(Heartbeat("c", (), (rumor,)), 0.0)
        return {
            id_: (known.state, 0 if known.state is NodeHealth.LEFT else known.incarnation)
            for id_, known in node.table.members.items()
        }

    for order in islice(permutations(heard), 0, None, 7):
        assert view(list(order)) == view(heard)


def a_death_is_noticed(config: DetectionConfig, size: int = 50, seed: int = 4) -> None:
    """By all within 2.5 s, nobody else is suspected, and soon it is held to be dead."""
    network = Network(size, seed=seed, config=config)
    network.run(3.0)
    network.kill(name(1))
    began = network.now
    network.run(5.0, until=lambda: network.all_say(name(1), NodeHealth.SUSPECT, NodeHealth.DEAD))
    assert network.now - began < 2.5
    network.run(
        2.5 + 2 * config.suspicion_s(size)[0], until=lambda: network.all_say(name(1), NodeHealth.DEAD)
    )
    assert network.all_say(name(1), NodeHealth.DEAD)
    assert network.blamed() == {name(1)}


def slow_nodes_blame_nobody(config: DetectionConfig) -> None:
    """5 % of the nodes take half a second to almost two for each message that they receive or send."""
    network = Network(200, seed=11, config=config)
    slow = {name(number) for number in range(0, 200, 20)}

    def latency_s(sender: str, to: str) -> float:
        return 0.002 + sum(0.5 + 1.3 * network.random.random() for end in (sender, to) if end in slow)

    network.latency_s = latency_s
    network.run(20.0)
    assert len(network.blamed() - slow) / (200 - len(slow)) < 0.01, "of the healthy nodes, in 40 periods"
    assert not {about for _, _, about, state in network.heard if state is NodeHealth.DEAD} - slow


def halves_find_together(config: DetectionConfig) -> None:
    """Two halves that held each other to be dead, once the network is whole again."""
    network = Network(12, seed=3, config=config)
    network.run(3.0)
    half = {name(number) for number in range(6)}
    network.cut = lambda sender, to: (sender in half) != (to in half)

    def apart() -> bool:
        return all(
            node.state(id_) is NodeHealth.DEAD
            for id_ in network.nodes
            for other, node in network.nodes.items()
            if (other in half) != (id_ in half)
        )

    network.run(30.0, until=apart)
    assert apart()
    network.cut = lambda sender, to: False
    network.run(30.0, until=lambda: all(network.all_say(id_, NodeHealth.ALIVE) for id_ in network.nodes))
    assert all(network.all_say(id_, NodeHealth.ALIVE) for id_ in network.nodes)


def a_cut_link_is_no_death(config: DetectionConfig) -> None:
    """Two nodes that do not reach each other hear from the others that both live."""
    network = Network(5, seed=8, config=config)
    network.cut = lambda sender, to: {sender, to} == {name(1), name(2)}
    network.run(20.0)
    assert not network.blamed()


def the_pause_was_its_own(config: DetectionConfig) -> None:
    """A node that was paused is suspected, refutes that when it is back, and blames nobody."""
    network = Network(5, seed=9, config=config)
    network.run(3.0)
    network.kill(name(2))
    network.run(4.0)
    network.resume(name(2))
    network.run(10.0, until=lambda: network.all_say(name(2), NodeHealth.ALIVE))
    assert network.all_say(name(2), NodeHealth.ALIVE)
    assert network.blamed() == {name(2)}


def a_sleeper_buries_nobody(config: DetectionConfig) -> None:
    """A suspicion that a node had when it was paused goes on from there: nobody could refute it to it."""
    node = Gossip(Peer("me", "me", "me:1"), config, now=0.0, chance=lambda bound: 0)
    node.sync({id_: Peer(id_, "x", f"{id_}:1") for id_ in "abcd"})
    node.received(Heartbeat("b", (), (Rumor("a", NodeHealth.SUSPECT, 0, "b"),)), 0.1)
    node.tick(60.0)
    assert node.state("a") is NodeHealth.SUSPECT


def messages_stay_small(config: DetectionConfig) -> None:
    """Also where there is much news: at first all know nobody but one."""
    network = Network(100, config=config, acquainted=False)
    for node in network.nodes.values():
        node.sync({name(0): network.nodes[name(0)].me})
    network.run(3.0)
    assert network.largest <= config.max_rumors + 2 + 1 + config.max_loads
