"""How long `coterie migrate` takes for a million runs of the previous release, on PostgreSQL.

    python -m benchmarks.work.migration [--quick] [--json]

The runs are copies of two that the previous release wrote. Nine in ten have finished, and the rest are
scheduled. With `--quick` there are 20,000, which should need the same memory.
"""

from __future__ import annotations

import asyncio
import gzip
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from .._harness import Row, figure, loop_factory, main
from ._postgres import Postgres

__all__ = ["TITLE", "run"]

TITLE = "Migrating the runs of the previous release"
_UPGRADES = Path(__file__).parents[2] / "tests/upgrades"

# Copies a run's record and its index entry. In the record, the id is a short string of MessagePack.
_COPY = r"""
INSERT INTO previous_release.kv
SELECT replace(key, '/measure/' || %(id)s, '/measure/' || copy),
  CASE WHEN at = 0 THEN value ELSE overlay(value PLACING '\xa8' || copy::bytea FROM at - 1
    FOR length(%(id)s) + 1) END, version, lease
FROM (SELECT *, position(%(id)s::text::bytea IN value) AS at FROM previous_release.kv
    WHERE key ~ ('/measure/' || %(id)s || '/?$')) AS original,
  (SELECT left(%(id)s, 2) || lpad(n::text, 6, '0') AS copy
    FROM generate_series(1, %(count)s::int) AS n) AS ids
"""
_COUNT = "SELECT count(DISTINCT id) FROM previous_release.runs WHERE id ~ '[0-9]{6}$' AND length(id) = 8"


def run(quick: bool = False) -> list[Row]:
    """Migrate once, and check that every run is still there."""
    count = 20_000 if quick else 1_000_000
    with asyncio.Runner(loop_factory=loop_factory) as runner, ExitStack() as stack:
        postgres = Postgres(runner, stack)
        postgres.sql.execute(gzip.decompress((_UPGRADES / "bookshop.sql.gz").read_bytes()))
        postgres.sql.execute(_COPY, {"id": "done", "count": count * 9 // 10})
        postgres.sql.execute(_COPY, {"id": "distant", "count": count // 10})
        postgres.sql.execute("VACUUM ANALYZE")
        engine = f"--engine={postgres.server.url}?schema=previous_release"
        command = [sys.executable, "-m", "coterie", "migrate", str(_UPGRADES / "bookshop.py"), engine]
        to_stderr = (os.POSIX_SPAWN_DUP2, 2, 1)
        began = time.perf_counter()
        pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=[to_stderr])
        _, status, usage = os.wait4(pid, 0)
        took_s = time.perf_counter() - began
        [[found]] = postgres.sql.execute(_COUNT)
    if status or found != count:
        raise RuntimeError(f"the migration ended with status {status}, and left {found:,} of {count:,} runs")
    return [
        figure(f"time for {count:,} runs", "s", [took_s], at_most=600),
        figure("peak memory", "MB", [usage.ru_maxrss / 1000], at_most=200),
    ]


if __name__ == "__main__":
    main(TITLE, run)
