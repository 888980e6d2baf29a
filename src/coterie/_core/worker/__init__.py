"""The worker: the part of a node that claims runs and executes them. Only nodes import this package.

`worker.py` puts these parts together:

    a fetcher   finds queued runs in the Store or the table, within `capacity`, `prefetch` and `turns`
    claimer     makes this node their owner, and starts a `RunExecutor` for each
    scheduler   queues runs when their timers are due, and times runs out
    rescuer     queues the runs of nodes that have died
    shutdown    hands runs over when this node stops

A `RunExecutor` leaves the work to a `TaskExecutor` or a `WorkflowExecutor`. Both use a `StepExecutor`, which
makes each `attempt`, and follows the rules in `retries.py` if one fails.

A run survives a crash as follows:

1. The owner dies. The other nodes believe that once they have evidence, or after 30 s of silence (see
   `cluster/membership/liveness.py`). A rescuer queues the runs that are indexed under the dead owner.
2. A node with room claims the run. Every commit of an owner checks the version of the run's record, so if the
   old owner was only slow, it can no longer write (`runs/writer.py`). This fence protects only the Store, so
   an external call needs `step_key()` as its idempotency key.
3. The new owner replays the workflow's body from its journal (see the package `replay`).
4. The calls that have no result yet are executed. A step that was in flight runs again from the top, so its
   external effects happen at least once. A transaction stores its record in its own commit, so it takes
   effect exactly once.

Long waits use the same mechanism: a run that is only waiting is unloaded from memory, and is replayed by
whichever node claims it when its timer fires or its signal arrives (`waits.py`).
"""
