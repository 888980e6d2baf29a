"""Metrics of the process, under the names that all Prometheus clients use."""

import gc
import os
import resource
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from coterie._core.telemetry.metrics import Family, counter, counters, gauge


def cpu_s() -> float:
    """Return the CPU time that all threads of the process have used so far."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def memory_bytes() -> int:
    """Return the resident memory of the process. Without /proc, return the peak resident memory."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def process_families() -> Iterator[Family]:
    """Yield metrics for CPU time, memory, file descriptors, threads and garbage collections."""
    yield counter("process_cpu_seconds_total", "CPU time, user and system.", cpu_s())
    yield gauge("process_resident_memory_bytes", "Resident memory.", memory_bytes())
    with suppress(OSError):  # Listing the descriptors needs one, and there may be none left.
        yield gauge("process_open_fds", "Open file descriptors.", len(os.listdir("/dev/fd")))  # noqa: PTH208
    yield gauge(
        "process_max_fds", "The limit of file descriptors.", resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    )
    yield gauge("python_threads", "Python threads.", threading.active_count())
    yield counters(
        "python_gc_collections_total",
        "Runs of the garbage collector.",
        ("generation",),
        {(str(generation),): each["collections"] for generation, each in enumerate(gc.get_stats())},
    )
