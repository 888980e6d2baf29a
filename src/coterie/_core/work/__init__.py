"""Work that outlives its node: `workflows`, with tasks, and `schedules`.

`tables` ties such work to the team's own database, and `processes` runs tasks in worker processes.
"""
