"""The SQLite engine: durable and linearizable on one machine, for one process or several."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="sqlite",
    open="coterie._core.engines.sqlite.engine:open_engine",
    guarantees="coterie._core.engines.sqlite.guarantees:CONFIGURATIONS",
)
