"""Replicated data: eventual, causal and large maps of mergeable values, and edge nodes that work offline."""

from .crdt import AddWinsSet, Flag, Mergeable, MultiValue, PNCounter, Record, Register, RemoveWinsSet
from .declarations import CausalMap, EventualMap, LargeMap
from .edge.client import Edge, EdgeStatus, edge_of, this_edge
from .edge.extension import EdgesBlock
from .edge.settings import EdgeSettings
from .large.block import LargeMapBlock, LargeMapSettings
from .merged.block import ReplicationBlock
from .merged.maps import MergedMap
from .merged.tokens import Seen, SeenChange, SeenItem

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
    "edge_of",
    "this_edge",
]
