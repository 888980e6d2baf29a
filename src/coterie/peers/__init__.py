"""Direct connections between nodes: the TCP wire, its mutual TLS, and failure detection by gossip.

Tasks, workflows, schedules, locks, strong maps and topics need only the engine. Services, actors, and
eventual and causal maps call from node to node, so they add `PeersBlock` to their app. Its nodes then listen
on a port, and need a cluster key or certificates beyond loopback.

Read `block.py` first. `tcp` carries the calls, `tls` authenticates the nodes, `detection` finds those that
have failed, and `reachability.py` checks the address that a node advertises.
"""

from .block import PeersBlock

__all__ = ["PeersBlock"]
