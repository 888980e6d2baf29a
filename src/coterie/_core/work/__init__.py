"""Work that outlives its node: `workflows`, `schedules` and `actors`.

`tables` ties such work to the team's own database, and `processes` runs tasks in worker processes.
"""
