"""Asks a SQL server who keeps others waiting for a lock. The engine and the app's own databases both do."""

# The server hides the state and the times of another user's session, but not its locks.
BLOCKING_SESSIONS = """
SELECT pid, concat_ws(', ', 'user ' || usename, nullif(application_name, ''), state)
FROM pg_stat_activity WHERE datname = current_database() AND pid IN (
    SELECT unnest(pg_blocking_pids(pid)) FROM (
      SELECT pid FROM pg_locks WHERE NOT granted AND waitstart < now() - interval '30 s' LIMIT 100) AS waiting
  ) AND cardinality(pg_blocking_pids(pid)) = 0
ORDER BY pid LIMIT 5
"""
"""Returns the fields of `BlockingSession`, on PostgreSQL."""

# A statement gives up its wait after 50 s and begins again, so the age of the blocking transaction counts.
BLOCKING_SESSIONS_OF_MYSQL = """
SELECT DISTINCT blocking_pid, CONCAT('its transaction began at ', blocking_trx_started)
FROM sys.innodb_lock_waits
WHERE blocking_trx_started < NOW() - INTERVAL 30 SECOND
  AND blocking_pid NOT IN (SELECT waiting_pid FROM sys.innodb_lock_waits)
ORDER BY blocking_pid LIMIT 5
"""
