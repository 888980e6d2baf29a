"""Runs a whole app under faults, and checks its promises. This package implements `coterie sim`.

A `Campaign` runs an app in many universes, with the app's workloads as clients. The operations of the app's
blocks are recorded for failure explanations, for diagrams, and for the `judges` of a `Trial`.

Start with `scenario`, which runs one universe, and then `campaign`.
"""

from .campaign import Campaign, CampaignProgress, ShrunkFailure
from .target import importable
from .trial import Trial

__all__ = ["Campaign", "CampaignProgress", "ShrunkFailure", "Trial", "importable"]
