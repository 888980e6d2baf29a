"""Worker processes, for plain functions that are CPU-bound, may crash, or may have to be killed.

A node starts a *template* process on demand. The template imports the application once, and then forks the
*workers*. Each worker runs one call at a time and leads its own process group. Killing a worker therefore
affects no other call, and also kills any subprocesses that the worker started. When the node's socket to the
template closes, the template kills all workers.

Start with `pool.py`, the node's side. `template.py` is the code that runs in the template and in the workers,
and `jobs.py` defines the messages between the two sides.
"""

from .jobs import SLICE_S, Job, WorkerProgram, WorkerStep
from .pool import Workers

__all__ = ["SLICE_S", "Job", "WorkerProgram", "WorkerStep", "Workers"]
