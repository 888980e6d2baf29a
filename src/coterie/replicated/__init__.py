"""Replicated data: eventual, causal and large maps, and edge nodes that work offline.

The values of these maps are conflict-free replicated data types (CRDTs), so concurrent changes merge without
coordination. Every node has a replica of each `EventualMap` and `CausalMap`, and accepts writes even while
the engine is unreachable. A `CausalMap` adds tokens that order an operation after earlier ones. A `LargeMap`
is stored only in the engine, so it may be larger than a node. An edge node replicates selected keys from the
cluster, which it calls the centre.

The price of that availability is that reads may be stale, and that a map cannot enforce an invariant such as
"never below zero". Use a strong map for that.

Start with `declarations`, which is the public API of the maps. `crdt` has the value types, `merged`
replicates eventual and causal maps, `large` implements large maps, and `edge` implements edge nodes. An
update becomes a `crdt` delta, which one of the last three packages stores and replicates.
"""

from .crdt import AddWinsSet, Flag, Mergeable, MultiValue, PNCounter, Record, Register, RemoveWinsSet
from .declarations import CausalMap, EventualMap, LargeMap
from .edge.device.client import Edge, EdgeStatus, edge_of, this_edge
from .edge.extension import EdgesBlock
from .edge.settings import EdgeSettings
from .large.block import LargeMapBlock, LargeMapSettings
from .merged.access.maps import MergedMap
from .merged.access.tokens import Seen, SeenChange, SeenItem, compare_tokens
from .merged.block import ReplicationBlock

__all__ = [
    "AddWinsSet",
    "CausalMap",
    "Edge",
    "EdgeSettings",
    "EdgeStatus",
    "EdgesBlock",
    "EventualMap",
    "Flag",
    "LargeMap",
    "LargeMapBlock",
    "LargeMapSettings",
    "Mergeable",
    "MergedMap",
    "MultiValue",
    "PNCounter",
    "Record",
    "Register",
    "RemoveWinsSet",
    "ReplicationBlock",
    "Seen",
    "SeenChange",
    "SeenItem",
    "compare_tokens",
    "edge_of",
    "this_edge",
]
