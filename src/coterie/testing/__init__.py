"""Tools for testing an application that uses Coterie.

`Cluster` runs several nodes of an app inside a test. `run_workflow` runs a workflow with a crash at each of
its writes, and `replay_workflows` replays recorded runs against new code. `Simulation` declares the workloads
and invariants for `coterie sim`. `race` finds races in Django code. Start with `cluster`.

The `simulation` package runs whole applications under injected faults in virtual time. `history` checks
recorded operations against consistency models, `review` implements `coterie check`, and `postgres` starts a
temporary PostgreSQL server.

Applications import this package in production in order to declare a `Simulation`, so importing it must not
load the simulator or pytest.
"""

lazy from .cluster import Cluster
lazy from .declarations import Simulation
lazy from .fixtures import cluster_fixture
lazy from .memory.network import MemoryNetwork
lazy from .races import race
lazy from .replays import replay_workflows
lazy from .workflows import run_workflow

__all__ = [
    "Cluster",
    "MemoryNetwork",
    "Simulation",
    "cluster_fixture",
    "race",
    "replay_workflows",
    "run_workflow",
]
