"""The promise of executions, tested on generated programs. Begin at `sweep.py`."""
