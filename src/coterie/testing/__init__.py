"""All that proves a program and never runs in production.

`Cluster` runs several nodes of an app within a test, `run_workflow` a workflow whose node dies, and
`replay_workflows` recorded runs against new code.
`simulation` runs whole programs under every fault in virtual time; `history` judges what clients saw;
`conformance` holds an engine to its port; `lab` starts real engines; `verify` holds those to their promises
under faults.
"""

from .cluster import Cluster
from .fixtures import cluster_fixture
from .replays import replay_workflows
from .workflows import run_workflow

__all__ = ["Cluster", "cluster_fixture", "replay_workflows", "run_workflow"]
