"""Helpers on top of the `Store` port: paged reads, merged commits, retries on conflict, and retention.

Start with `reading.py` for reads, and `contention.py` for the loop that repeats a read and a write after a
conflict. `table.py` stores typed records under a key prefix.
"""
