"""Tools for testing a program.

`Cluster` runs several nodes of an app within a test, `run_workflow` runs a workflow whose node dies, and
`replay_workflows` replays recorded runs against new code. `Simulation` declares what `coterie sim` tries.
The package `simulation` runs whole programs under faults in virtual time, and `history` judges what clients
saw.

Programs import this package in production for `Simulation`, so it must not load the simulator or pytest.
"""

from .cluster import Cluster
from .declarations import Simulation
from .fixtures import cluster_fixture
from .replays import replay_workflows
from .workflows import run_workflow

__all__ = ["Cluster", "Simulation", "cluster_fixture", "replay_workflows", "run_workflow"]
