"""Worker processes, for plain functions that compute, crash, or have to be stopped.

A node starts a *template* process on demand. That imports the program once, and forks *workers*. A worker
runs one call at a time and leads a process group. So killing it harms no other call, and ends what it has
started as well. When the node's end of their socket closes, the template kills all workers.
"""

from .jobs import SLICE_S, Job, WorkerProgram, WorkerStep
from .pool import Workers

__all__ = ["SLICE_S", "Job", "WorkerProgram", "WorkerStep", "Workers"]
