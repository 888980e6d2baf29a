"""The judges of Coterie itself. They check that maps, calls, locks, topics and actors keep their guarantees.

    coterie sim examples/shop.py --judges lab.judges
    Campaign(Trial(app="shop:app", judges="lab.judges"), ...)

They read the evidence that the simulator records in every universe, so a program needs no test code for them.
"""

from .plugin import Judges

__all__ = ["PLUGIN"]

PLUGIN = Judges
