"""Edge nodes: they keep a copy of some keys, work offline, and sync over one outbound connection."""

from .client import Edge, EdgeStatus, this_edge

__all__ = ["Edge", "EdgeStatus", "this_edge"]
