"""The `Clock` and `Entropy` ports, implemented with the operating system's clocks and randomness.

The rest of Coterie gets time and randomness through these ports, so that tests and the simulator can
substitute their own. `cpus.py` and `signals.py` deal with the container that a process may run in, and
`imports.py` with the modules that it has loaded. `paths.py` reads paths and creates folders.
"""

from .clock import SystemClock
from .entropy import SystemEntropy

__all__ = ["SystemClock", "SystemEntropy"]
