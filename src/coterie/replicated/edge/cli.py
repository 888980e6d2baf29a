"""The terminal output of `coterie maps edges`."""

import time

from coterie._ops.admin.text import span
from coterie._ops.cli.generator import Generated, view
from coterie._ops.cli.output import echo, print_rows

from .admin import edges
from .centre.registry import EdgeRecord


def print_edges(found: list[EdgeRecord], _: object = None) -> None:
    """Print a table of edge nodes, and a warning for each edge that the centre has rejected."""
    rows = []
    for each in found:
        state = f"on {each.node}" if each.connected else f"away {span(time.time() - each.seen_at)}"
        access = {"principal": each.principal, "expires": each.expires or None, "syncs": list(each.sync)}
        traffic = {"bytes_up": each.bytes_sent, "bytes_down": each.bytes_received}
        rows.append({"edge": each.name, "state": state, **access, **traffic})
    print_rows(rows, "No edge node has connected.")
    for each in found:
        if each.problem:
            echo(f"warning: {each.name}: {each.problem}")


list_edges: Generated = view(edges)(print_edges)
