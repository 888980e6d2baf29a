"""Gossip among simulated nodes: what converges, how quickly, at what cost, and how seldom it is wrong."""

import math

import pytest
from gossip_network import Network, name
from gossip_scenarios import (
    a_cut_link_is_no_death,
    a_death_is_noticed,
    a_sleeper_buries_nobody,
    all_come_to_the_same_view,
    halves_find_together,
    messages_stay_small,
    slow_nodes_blame_nobody,
    the_pause_was_its_own,
)
from hypothesis import given
from hypothesis import strategies as st

from coterie.peers.detection.config import DetectionConfig
from coterie.peers.detection.messages import NodeHealth, Rumor
from coterie.peers.detection.table import Peer

pytestmark = pytest.mark.ci

CONFIG = DetectionConfig()
rumors = st.builds(
    Rumor,
    st.sampled_from("ab"),
    st.sampled_from(NodeHealth),
    st.integers(0, 3),
    st.sampled_from("cd"),
    st.just("x"),
    st.just("x:1"),
)


@given(st.lists(rumors, max_size=5))
def test_all_nodes_converge_on_one_view_in_any_message_order(heard: list[Rumor]) -> None:
    all_come_to_the_same_view(CONFIG, heard)


def rounds_until_all_know(size: int, *, loss: float, seed: int) -> float:
    """Return after how many periods all have heard of a node that only one of them was told of."""
    network = Network(size, loss=loss, seed=seed)
    network.run(1.0)
    new = network.start(Peer("new", "new", "new:1"))
    new.sync({name(0): network.nodes[name(0)].me})
    began = network.now
    network.run(20, until=lambda: network.all_say("new", NodeHealth.ALIVE, NodeHealth.SUSPECT))
    return (network.now - began) / network.config.period_s


@pytest.mark.parametrize("size", [10, 100, 1000])
def test_a_rumor_reaches_all_nodes_in_logarithmic_time(size: int) -> None:
    assert rounds_until_all_know(size, loss=0.1, seed=2) <= 1.5 + math.log2(size)


@pytest.mark.parametrize("size", [3, 10, 100])
def test_the_cost_of_a_node_does_not_grow_with_the_cluster(size: int) -> None:
    network = Network(size)
    network.run(2.0)
    before = network.sent.copy()
    network.run(10.0)
    periods = 10.0 / CONFIG.period_s
    for id_ in network.nodes:
        # Heartbeats, a probe, and about as many answers; a probe may be one's turn more often by chance.
        assert (network.sent[id_] - before[id_]) / periods <= CONFIG.watchers + 1 + 2.5


@pytest.mark.parametrize(("size", "seed"), [(2, 1), (3, 2), (5, 3), (50, 4)])
def test_a_crashed_node_is_declared_dead_by_all_nodes(size: int, seed: int) -> None:
    a_death_is_noticed(CONFIG, size, seed)


@pytest.mark.nightly
def test_slow_nodes_cause_few_false_suspicions() -> None:
    slow_nodes_blame_nobody(CONFIG)


def test_partitions_that_declared_each_other_dead_merge_again() -> None:
    halves_find_together(CONFIG)


def test_a_cut_link_between_two_nodes_does_not_mark_either_dead() -> None:
    a_cut_link_is_no_death(CONFIG)


def test_a_paused_node_is_alive_again_when_it_resumes() -> None:
    the_pause_was_its_own(CONFIG)


def test_a_node_that_was_paused_declares_no_other_node_dead() -> None:
    a_sleeper_buries_nobody(CONFIG)


def test_gossip_messages_stay_small() -> None:
    messages_stay_small(CONFIG)
