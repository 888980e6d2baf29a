"""What a node reports to operators: its health, its errors, and the history and export of its metrics.

`health.py` and `logs.py` each hold a block that every node runs, and the requests that the block answers.
`admin` and `doctor` send those requests. `prometheus.py` exports metrics.

Start reading at `health.py`.
"""
