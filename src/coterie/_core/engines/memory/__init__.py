"""The memory engine, for tests and for a single process that can afford to lose its data.

This is the reference implementation of the `Store` and `Log` ports. It keeps all data in Python objects on
one event loop, so it shows each contract without any database code. Nodes in one process share data by
sharing the engine object.

Read `store.py` first. `leases.py` and `watches.py` support it.
"""

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="memory",
    open="coterie._core.engines.memory.engine:open_engine",
    guarantees="coterie._core.engines.memory.guarantees:CONFIGURATIONS",
)
