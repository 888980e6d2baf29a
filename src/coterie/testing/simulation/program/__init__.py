"""Runs a whole app under faults, and checks what it promises.

A `Campaign` runs an app in many universes; `coterie sim` prints what it finds. The app's workloads are
the clients. What its blocks do is recorded for explanations, diagrams and the `judges` of a `Trial`.
"""

from .campaign import Campaign, CampaignProgress, ShrunkFailure
from .target import importable
from .trial import Trial

__all__ = ["Campaign", "CampaignProgress", "ShrunkFailure", "Trial", "importable"]
