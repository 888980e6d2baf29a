"""Replays a workflow's function, its *body*, from the run's journal. No I/O.

A body only issues `commands`: it calls steps, sets timers, and waits for signals. The worker executes them,
and records the results. To continue a run, a node calls the body again from the top, and the `replayer` feeds
it the records in their original order. The body runs on a deterministic `event_loop`, so it reaches the state
that it had before. If its commands do not match the records, the run is parked.

Read `commands.py`, `body.py` and `replayer.py` first. `compatibility.py` replays a run without continuing it,
to check a new release.
"""
