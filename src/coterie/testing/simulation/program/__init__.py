"""Runs a whole app under faults, and checks what the app and its blocks promise.

A `Campaign` runs an app in many universes; `coterie sim` prints what it finds. The app's workloads are
the clients. What its blocks do is recorded and checked by `coterie.testing.history`, without test code.
"""

from .campaign import Campaign, Finding, Progress
from .target import importable
from .trial import Trial

__all__ = ["Campaign", "Finding", "Progress", "Trial", "importable"]
