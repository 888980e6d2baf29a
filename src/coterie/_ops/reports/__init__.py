"""What a node reports to operators: its health, its errors, and the history and export of its metrics.

`health.py` and `logs.py` each hold a block that every node runs, and the requests that the block answers.
`admin` and `doctor` send those requests. `prometheus.py` and `otlp_metrics.py` export metrics.
"""
