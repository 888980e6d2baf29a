"""The memory engine: the reference of each port, for tests and for one process that may forget."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="memory",
    open="coterie._core.engines.memory.engine:open_engine",
    guarantees="coterie._core.engines.memory.guarantees:CONFIGURATIONS",
)
