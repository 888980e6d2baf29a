"""The engine for Redis and Valkey, which speak the same protocol: one primary."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="redis",
    aliases=("rediss", "valkey", "valkeys"),
    open="coterie.engines.redis.engine:open_engine",
    guarantees="coterie.engines.redis.guarantees:CONFIGURATIONS",
    requirement="coterie[redis]",
)
