"""Records the operations of a simulated app, for the checkers and for failure reports.

Each host's `ports` and `observers` add `entries` to one shared `history`, which `trace_events` copies into
the trace for the diagram. `writes` keeps the last writes before a failure, and `coverage` tracks which of the
program's functions have run.

Start with `history.py`.
"""
