"""Builds the statements that find and count runs for operators. No I/O.

The index `run_rows_status` has the runs of each status and task in the order of their start. So a page, or a
count up to a limit, costs the same however many runs other tasks have. Values are only ever parameters.
"""

# ruff: noqa: S608 - the statements are put together from constants

import math

import msgspec

from ...ports.fingerprints import COMPARED_CHARS, HTTP_STATUS, ID, MAX_FINGERPRINTS, STATUS_CODE
from ...ports.run_table import RowFilter

_HAS_ERROR_TYPE = "right('.builtins.' || error_type, length({0}::text) + 1) = '.' || {0}"
_HAS_ARGUMENT = """arguments #>> {0}::text[] = CASE jsonb_typeof(arguments #> {0})
  WHEN 'boolean' THEN lower({1}::text) WHEN 'string' THEN {1} WHEN 'number' THEN {1} END"""
_START = f'left(error_message COLLATE "C", {COMPARED_CHARS})'
# Looking for the code first takes a third of the time.
_PATTERN = f"""concat(regexp_replace({_START}, '{ID}', '*', 'g'),
  CASE WHEN {_START} ~ '{STATUS_CODE}' THEN substring({_START}, $re${HTTP_STATUS}$re$) END)"""
_HASH = "left(encode(sha256(convert_to({}, 'UTF8')), 'hex'), 8)"

# The pairs of a status in $2 and a task that have runs. This skips from one to the next in the index.
_PAIRS = """
WITH RECURSIVE pairs(p_status, p_task) AS (
  SELECT status COLLATE "C", '' COLLATE "C" FROM unnest($2::text[]) status
  UNION ALL SELECT p_status, (SELECT task FROM coterie.run_rows
      WHERE status = p_status AND app = $1 AND task > p_task AND created IS NOT NULL ORDER BY task LIMIT 1)
    FROM pairs WHERE p_task IS NOT NULL)
"""
_OF_PAIR = (
    "FROM coterie.run_rows WHERE status = p_status AND app = $1 AND task = p_task AND created IS NOT NULL"
)

COUNT_UP_TO = f"""{_PAIRS}
SELECT p_task, (SELECT count(*) FROM (SELECT {_OF_PAIR} ORDER BY created LIMIT $3) first)
FROM pairs WHERE p_task <> ''
"""
LATEST = f"""{_PAIRS}
SELECT key, created, value FROM pairs,
  LATERAL (SELECT key, created, note || record AS value {_OF_PAIR} ORDER BY created DESC LIMIT $3) latest
"""
# Reads about 16 MB, however large the table is.
SAMPLE = """
WITH size AS (SELECT least(1, 16e6 / (pg_relation_size('coterie.run_rows') + 1))::float8 AS share)
SELECT task, (count(*) / (SELECT share FROM size))::bigint
FROM coterie.run_rows TABLESAMPLE SYSTEM ((SELECT 100 * share FROM size)) REPEATABLE (0)
WHERE app = $1 AND status = $2 GROUP BY task
"""


class Search:
    """The statements for one filter, and for the rows with at least `min_created`. They all take `values`."""

    def __init__(self, wanted: RowFilter, min_created: float = -math.inf) -> None:
        self.values: list[object] = [wanted.app, list(wanted.statuses)]
        self._wanted = wanted
        self._conditions = ["created IS NOT NULL"]
        if wanted.task:
            self._add("task = {}", wanted.task)
        if wanted.version is not None:
            self._add("task_version = {}", wanted.version)
        if wanted.queues:
            self._add("coalesce(queue, '') = ANY ({}::text[])", list(wanted.queues))
        if wanted.error_type:
            self._add(_HAS_ERROR_TYPE, wanted.error_type)
        if wanted.error_text:
            self._add("strpos(error_message, {}) > 0", wanted.error_text)
        if wanted.fingerprint:
            self._add(_HASH.format(_PATTERN) + " = {}", wanted.fingerprint)
        if wanted.excluded_fingerprints:
            self._add(_HASH.format(_PATTERN) + " <> ALL ({}::text[])", list(wanted.excluded_fingerprints))
        for name, text in wanted.arguments.items():
            self._add(_HAS_ARGUMENT, name.split("."), text)
        if wanted.attributes:
            self._add("attributes @> {}::text::jsonb", msgspec.json.encode(dict(wanted.attributes)).decode())
        if wanted.search:
            self._add("strpos(task || '/' || id, {}) > 0", wanted.search)
        if wanted.top_level:
            self._add("has_parent IS NULL")
        self._add_times(min_created)

    def _add_times(self, min_created: float) -> None:
        wanted = self._wanted
        if min_created != -math.inf:
            self._add("created >= {}", min_created)
        if wanted.since != -math.inf:
            self._add("coalesce(ended, created) >= {}", wanted.since)
        if wanted.until != math.inf:
            self._add("coalesce(ended, created) < {}", wanted.until)
        if wanted.before.time != math.inf:
            self._add(
                "created <= {0} AND (created < {0} OR key < {1})", wanted.before.time, wanted.before.key
            )

    def _add(self, condition: str, *values: object) -> None:
        first = len(self.values) + 1
        self.values += values
        self._conditions.append(condition.format(*(f"${first + number}" for number in range(len(values)))))

    @property
    def _matches(self) -> str:
        conditions = " AND ".join(self._conditions)
        return f"FROM coterie.run_rows WHERE app = $1 AND status = ANY ($2::text[]) AND {conditions}"

    def find(self, limit: int) -> str:
        """Return the statement for the first `limit` rows."""
        first = f"ORDER BY created DESC, key DESC LIMIT {limit:d}"
        wanted = self._wanted
        if wanted.arguments or wanted.attributes or wanted.search:
            # Few rows match, so reading the table in the order of the index would only be slower.
            keys = f"SELECT key {self._matches} {first}"
        else:
            # The times come from the index alone, and say which few rows have to be read from the table.
            conditions = " AND ".join(self._conditions)
            keys = f"""{_PAIRS},
            times AS (SELECT p_status, p_task, created AS p_created FROM pairs,
                LATERAL (SELECT created {_OF_PAIR} AND {conditions}
                  ORDER BY created DESC LIMIT {limit:d}) latest
              ORDER BY created DESC FETCH FIRST {limit:d} ROWS WITH TIES)
            SELECT key FROM (SELECT DISTINCT * FROM times) times,
              LATERAL (SELECT key, created {_OF_PAIR} AND created = p_created AND {conditions} {first}) found
            {first}"""
        return f"""
        SELECT key, created, note || record FROM coterie.run_rows WHERE key = ANY (ARRAY({keys})) {first}
        """

    def count(self) -> str:
        """Return the statement that counts the rows by task and status."""
        return f"SELECT task, status, count(*) {self._matches} GROUP BY task, status"

    def count_by_queue(self) -> str:
        """Return the statement that counts the rows by queue and status."""
        return f"SELECT coalesce(queue, ''), status, count(*) {self._matches} GROUP BY queue, status"

    def count_by_time(self, step_s: int) -> str:
        """Return the statement that counts the rows by `ended // step_s` and status."""
        return f"SELECT floor(ended / {step_s:d})::bigint, status, count(*) {self._matches} GROUP BY 1, 2"

    def errors(self) -> str:
        """Return the statement for the rows of `ErrorGroup`. It reads each distinct message only once."""
        return f"""
        WITH messages AS (
          SELECT task, status, error_type, error_message COLLATE "C", count(*) AS runs,
            max(coalesce(ended, created)) AS latest
          {self._matches} AND error_type IS NOT NULL GROUP BY 1, 2, 3, 4),
        patterns AS (
          SELECT task, status, error_type, {_PATTERN} AS pattern, sum(runs) AS runs,
            min(error_message) AS message, count(*) AS messages, max(latest) AS latest
          FROM messages GROUP BY 1, 2, 3, 4),
        ranked AS (
          SELECT *, row_number() OVER (PARTITION BY task, status, error_type ORDER BY runs DESC, message)
          FROM patterns)
        SELECT task, status, error_type,
          CASE WHEN row_number <= {MAX_FINGERPRINTS} THEN {_HASH.format("pattern")} ELSE '' END,
          sum(runs)::bigint, min(message), sum(messages) > 1, max(latest)
        FROM ranked GROUP BY 1, 2, 3, 4
        """
