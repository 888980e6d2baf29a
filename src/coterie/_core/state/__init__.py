"""State that all nodes of an app share.

`strong` provides linearizable maps and transactions over them. `coordination` provides locks, semaphores and
leader elections. Both are built on the conditional commits of the `Store` port, so they do not depend on a
particular engine.

Start with `strong/maps.py`. `maps.py` in this package holds what strong maps have in common with the kinds of
maps that extensions add.
"""
