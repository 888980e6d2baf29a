"""Asks PostgreSQL who keeps others waiting for a lock. The engine and the app's own databases both do."""

# The server hides the state and the times of another user's session, but not its locks.
BLOCKING_SESSIONS = """
SELECT pid, concat_ws(', ', 'user ' || usename, nullif(application_name, ''), state)
FROM pg_stat_activity WHERE datname = current_database() AND pid IN (
    SELECT unnest(pg_blocking_pids(pid)) FROM (
      SELECT pid FROM pg_locks WHERE NOT granted AND waitstart < now() - interval '30 s' LIMIT 100) AS waiting
  ) AND cardinality(pg_blocking_pids(pid)) = 0
ORDER BY pid LIMIT 5
"""
"""Returns the fields of `BlockingSession`."""
