"""Checkers for the simulator: do Coterie's maps, calls, locks, topics and actors keep their guarantees?

    coterie sim examples/shop.py --checks lab.judges
    Campaign(Trial(app="shop:app", checks="lab.judges"), ...)

They read the history that the simulator records in every universe, so a program needs no test code for them.

Start reading at `plugin.py`. During a simulation, `watches.py` and `actors.py` follow the commits of the
simulated engine. At the end, `history.py` and `topics.py` check the history, and return the first violation.
"""

from .plugin import Judges

__all__ = ["PLUGIN"]

PLUGIN = Judges
