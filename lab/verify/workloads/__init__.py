"""The workloads by name. `register.py` is the simplest one, so start reading there.

In each file, `_actions` generates a client's actions, `_perform` executes one on a `Target` and records it in
the history, and a `Workload` lists the properties that the history must have.
"""

from collections.abc import Mapping
from types import MappingProxyType

from ..workload import Workload
from .appends import APPEND
from .bank import BANK
from .locks import LOCK
from .logs import LOG
from .register import REGISTER
from .sets import LARGE, SET
from .topics import TOPICS
from .workflows import WORKFLOWS

__all__ = ["DEFAULT_WORKLOADS", "WORKLOADS"]

WORKLOADS: Mapping[str, Workload] = MappingProxyType(
    {
        workload.name: workload
        for workload in (REGISTER, SET, LOG, LOCK, BANK, APPEND, WORKFLOWS, TOPICS, LARGE)
    }
)
"""All workloads by name, in the order in which they are shown."""
DEFAULT_WORKLOADS: tuple[str, ...] = tuple(
    name for name in WORKLOADS if name not in {WORKFLOWS.name, TOPICS.name, LARGE.name}
)
"""The names of the workloads that need only a Store and a Log, and no nodes."""
