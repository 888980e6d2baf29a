"""Runs a whole app under simulated faults, and checks its invariants. This implements `coterie sim`.

A *universe* is one deterministic simulation with one seed. A *promise* is a condition that must hold in it.
A `Campaign` runs many universes with the settings of one `Trial`. In each of them:

    scenario      starts the nodes, the workload `clients` and the fake external services (`outside`)
    faults/       injects faults at the program's operations, and then skips ahead in time
    recording/    records the operations of all hosts
    checks/       decides whether a promise was broken
    extensions/   adds the recording and the checks that the app's extensions need

These parts share one `Stage`. Start with `scenario.py`, and then read `campaign.py`.
"""

from .campaign import Campaign, CampaignProgress, ShrunkFailure
from .target import importable
from .trial import Trial

__all__ = ["Campaign", "CampaignProgress", "ShrunkFailure", "Trial", "importable"]
