"""Durable work, which continues when the node that started it dies.

`workflows` runs workflows and tasks, with their queues. `schedules` starts work at set times. `tables` ties
such work to the application's SQL tables, and `processes` runs tasks in worker processes.

The state of this work is stored outside the node, so that another node can take it over. Read the package
docstring of `workflows` first: it explains how a run survives a crash, and the other packages build on those
runs or serve them.
"""
