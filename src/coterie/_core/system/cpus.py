"""Counts the CPU cores that this process may use."""

import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path


def cpu_count(root: Path = Path("/")) -> int:
    """Return the number of cores, or a container's CPU quota if that is lower. A quota is rounded up."""
    if sys.platform != "linux":
        return os.cpu_count() or 1
    return math.ceil(min(len(os.sched_getaffinity(0)), _lowest_quota(root)))


@cache
def _lowest_quota(root: Path) -> float:
    return min(_quotas(root), default=math.inf)


def _quotas(root: Path) -> Iterator[float]:
    """Yield the quota in cores of this process's control group, and of each of its ancestors."""
    lines: list[str] = []
    with suppress(OSError):
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        group = Path(path.lstrip("/"))
        # A container may have its own group mounted as the root, which is the last of the parents.
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # The file is missing, or says "max".
                quota = _read_quota(root / "sys/fs/cgroup", each, is_version_1=bool(controllers))
                if quota > 0:
                    yield quota


def _read_quota(mount: Path, group: Path, *, is_version_1: bool) -> float:
    if is_version_1:
        folder = mount / "cpu" / group
        quota_us = (folder / "cpu.cfs_quota_us").read_text()
        period_us = (folder / "cpu.cfs_period_us").read_text()
    else:
        quota_us, period_us = (mount / group / "cpu.max").read_text().split()
    return int(quota_us) / int(period_us)
