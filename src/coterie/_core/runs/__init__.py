"""Workflows and tasks: functions that run to completion even if nodes die.

Each call of a workflow or a task is a *run*. A run lives in the Store, not in a node. Its *head* holds its
arguments, its status and the node that owns it, and its *journal* holds a record for each step, timer and
signal that it has completed. A workflow's function, the *body*, does no I/O itself. It only asks for steps
and waits, and the owner executes them and commits their records before the next external effect. A task is a
run with one step and no body. If a run fails or is cancelled, its steps are undone in reverse order.

A run survives a crash as follows:

1. The owner dies. The other nodes believe that once they have evidence, or after 30 s of silence (see
   `kernel/membership/liveness.py`). One of them finds the runs that are indexed under the dead owner, and
   moves them to a ready queue (`requeuer.py`).
2. A node with room claims the run by writing itself into the head (`dispatcher.py`, `runner.py`). Every
   commit of an owner checks the head's version, so if the old owner was only slow, it can no longer write
   (`ownership.py`). This fence protects only the Store, so an external call needs `step_key()` as its
   idempotency key.
3. The new owner calls the body again from the top, and feeds it the records in their original order
   (`playback.py`). A recorded step is not executed again: it returns its recorded result. The body runs on a
   deterministic event loop (`loop.py`), so it reaches the state that it had before the crash. If its calls do
   not match the records, the run is *parked* until a person intervenes.
4. The calls that have no result yet are executed (`player.py`, `run.py`). A step that was in flight runs
   again from the top, so its external effects happen at least once. A transaction stores its record in its
   own commit, so it takes effect exactly once.

Long waits use the same mechanism: a run that is only waiting is unloaded from memory, and is replayed by
whichever node claims it when its timer fires or its signal arrives (`waits.py`).

Read `records.py` and `keys.py` first for what is stored, and then `run.py` and `workflow_run.py` for how a
run executes. The API that applications use is in `declarations.py`, `workflow.py` and `steps.py`.
"""
