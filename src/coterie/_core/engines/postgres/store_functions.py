"""The Store's SQL. A commit locks only what it touches, so unrelated commits run in parallel.

A batch of commits is one procedure call. It takes advisory locks on the names that it writes or checks, runs
the checks, takes its versions from a sequence, and then writes. The locks are released when the batch becomes
visible. So versions give a serial order of all conflicting commits, and a key's version increases even if the
key is deleted in between.

Every write also takes two wider locks in shared mode. One is the lock of its key's group (`group_of`), which
a commit that checks a range takes exclusively. The other is the root lock, which `subscribe` takes
exclusively.

`p_wait` distinguishes a node's two lanes. In the first lane, a commit that cannot get all its locks
immediately has no effect and returns the code -1. The node then resends it in the second lane, which waits
for locks. So a key that all nodes write does not slow down other commits. Locks are awaited in a fixed order
to avoid deadlocks.

The procedures need READ COMMITTED, in which each statement sees everything committed before it began, so that
the checks see the latest state once the locks are held. If the database has a stricter default, the
procedures restart the transaction.
"""

from __future__ import annotations

from ..common.commits import GRACE_S, RECONNECT_S
from .run_functions import RUNS, WRITE_RUNS

__all__ = ["BEGIN", "BEYOND_ALL", "KIND", "STORE", "STORE_TABLES"]


class KIND:
    """The kinds of condition in a batch. Granting and renewing a lease are also encoded as conditions."""

    CHECK, FENCE, RANGE, ALIVE, GRANT, RENEW = range(6)


BEYOND_ALL = "repeat(chr(1114111), 1024)"
"""A SQL expression for a string that sorts after every key, used when a range has no upper bound.

With `$1 IS NULL OR key < $1` instead, a cached plan would read to the end of the table.
"""

STORE_TABLES = """
CREATE SEQUENCE @.version;
SELECT nextval('@.version');  -- From now on, the sequence's last value is one that was given out.
CREATE SEQUENCE @.lease;
CREATE TABLE @.kv (key text COLLATE "C" PRIMARY KEY, value bytea NOT NULL, version bigint NOT NULL,
  lease bigint NOT NULL) WITH (fillfactor = 90);
CREATE INDEX kv_lease ON @.kv (lease) WHERE lease <> 0;
CREATE TABLE @.fences (name text COLLATE "C" PRIMARY KEY, token bigint NOT NULL) WITH (fillfactor = 50);
-- A backup keeps the row of each renewal. With `ends` in the key, `statement_timestamp` skips the old ones.
CREATE TABLE @.leases (id bigint, ttl_us bigint NOT NULL, ends timestamptz, PRIMARY KEY (id, ends));
CREATE INDEX leases_ends ON @.leases (ends);
-- When the server was started, once `resume` has seen that. A crash or a promotion empties it.
CREATE UNLOGGED TABLE @.started (one boolean PRIMARY KEY DEFAULT true CHECK (one), at timestamptz NOT NULL);
-- For watches. A crash of the server empties these four, and a promoted standby has them empty, which is how
-- watches notice that they have to begin again.
CREATE UNLOGGED TABLE @.subscriptions (prefix text COLLATE "C" PRIMARY KEY, id bigint NOT NULL,
  ends timestamptz NOT NULL);
CREATE UNLOGGED TABLE @.changes (xid xid8 NOT NULL DEFAULT pg_current_xact_id(), version bigint NOT NULL,
  key text COLLATE "C" NOT NULL, value bytea);
CREATE INDEX changes_xid ON @.changes (xid);
CREATE UNLOGGED TABLE @.marks (at timestamptz PRIMARY KEY, seen pg_snapshot NOT NULL,
  pruned boolean NOT NULL DEFAULT false);
CREATE UNLOGGED TABLE @.epoch (one boolean PRIMARY KEY DEFAULT true CHECK (one),
  id uuid NOT NULL DEFAULT gen_random_uuid());
"""

BEGIN = """
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
"""

# A hash collision between two lock ids is harmless: the commits merely wait for each other.
_LOCKS = """
CREATE FUNCTION @.lock_id(p_kind text, p_name text) RETURNS bigint LANGUAGE sql IMMUTABLE AS $body$
  SELECT hashtextextended('@' || p_kind || p_name, 7)
$body$;

CREATE FUNCTION @.group_of(p_key text) RETURNS text LANGUAGE sql IMMUTABLE AS $body$
  SELECT split_part(p_key, '/', 1) || '/' || split_part(p_key, '/', 2) || '/' || split_part(p_key, '/', 3)
$body$;

CREATE FUNCTION @.locks_of_write(p_key text) RETURNS bigint[] LANGUAGE sql IMMUTABLE AS $body$
  SELECT ARRAY[@.lock_id('key', p_key), @.lock_id('group', @.group_of(p_key)), @.lock_id('root', '')]
$body$;

CREATE FUNCTION @.take(p_ids bigint[], p_exclusive boolean[]) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_lock record;
BEGIN
  FOR v_lock IN SELECT id, bool_or(exclusive) AS exclusive
      FROM unnest(p_ids, p_exclusive) AS t (id, exclusive) GROUP BY id ORDER BY id LOOP
    IF v_lock.exclusive THEN
      PERFORM pg_advisory_xact_lock(v_lock.id);
    ELSE
      PERFORM pg_advisory_xact_lock_shared(v_lock.id);
    END IF;
  END LOOP;
END $body$;
"""

# No client can renew a lease while the server is down. So any code that decides whether a lease has expired
# calls `resume` first, before it takes a lock. After a restart or a promotion, one caller extends the leases
# and gets true, while the other callers wait.
_RESUME = """
CREATE FUNCTION @.resume() RETURNS boolean LANGUAGE plpgsql AS $body$
BEGIN
  IF EXISTS (SELECT FROM @.started WHERE at = pg_postmaster_start_time()) THEN
    RETURN false;
  END IF;
  INSERT INTO @.started AS s VALUES (true, pg_postmaster_start_time())
    ON CONFLICT (one) DO UPDATE SET at = excluded.at WHERE s.at <> excluded.at;
  IF NOT FOUND THEN
    RETURN false;
  END IF;
  UPDATE @.leases SET ends = {spared} WHERE ends < {spared} AND ttl_us > 0;
  RETURN true;
END $body$;
""".replace(
    "{spared}", f"clock_timestamp() + (least(ttl_us / 1e6, {GRACE_S}) + {RECONNECT_S}) * interval '1 s'"
)

# The locks that the operations of a batch need. Fencing tokens only increase, so a token that is already
# recorded needs no exclusive lock.
_LOCKS_OF_BATCH = """(
  SELECT op, CASE WHEN kind = {CHECK} THEN @.lock_id('key', name)
      WHEN kind = {FENCE} THEN @.lock_id('fence', name)
      WHEN kind <> {RANGE} THEN @.lock_id('lease', number::text)
      WHEN name LIKE '%/%/%/%' THEN @.lock_id('group', @.group_of(name))
      ELSE @.lock_id('root', '') END AS id,
    CASE WHEN kind = {FENCE}
      THEN coalesce((SELECT token < number FROM @.fences f WHERE f.name = c.name), true)
      ELSE kind IN ({RANGE}, {RENEW}) END AS exclusive
    FROM (SELECT unnest(c_op) op, unnest(c_kind) kind, unnest(c_name) AS name, unnest(c_number) number) c
    WHERE kind <> {GRANT}
  UNION ALL SELECT op, unnest(@.locks_of_write(key)), unnest('{true, false, false}'::boolean[])
    FROM (SELECT unnest(w_op) op, unnest(w_key) AS key) w
) AS locks"""

# The `c_` parameters are the columns of the batch's conditions, and the `w_` parameters are the columns of
# its writes. `op` is the operation's number, starting at 1. `p_ends` divides the batch into segments in which
# no operation depends on an earlier one (see `pack`). So one statement can check a segment, and one can write
# it.
#
# An operation's code is 0 for success, -1 if it could not get its locks, or the number of the condition that
# failed. Its entry in `o_numbers` is the version, the id of the granted lease, or the value that the failed
# condition found. `o_logged` lists the keys whose changes were logged because a client has subscribed to
# them. `p_claims` are claims of runs, which come after all writes, and `o_claims` are their results.
_APPLY = """
CREATE PROCEDURE @.apply(p_session text, p_batch bigint, {parameters},
  INOUT o_codes bigint[], INOUT o_numbers bigint[], INOUT o_logged text[], INOUT o_claims text[])
LANGUAGE plpgsql AS $body$
DECLARE
  v record;
  v_done int[] := '{0, 0, 0}';
  v_end int[];
  v_has_open_inserts boolean := false;
BEGIN
  {begin}
  {safe}
  o_codes := array_fill(0::bigint, ARRAY[p_ends[array_length(p_ends, 1)][1]]);
  o_numbers := o_codes;
  IF p_wait OR c_kind && '{{GRANT}, {RENEW}}' THEN
    PERFORM @.resume();
  END IF;
  IF p_wait THEN
    PERFORM @.take(array_agg(id), array_agg(exclusive)) FROM {locks};
  ELSE
    FOR v IN SELECT op FROM (SELECT * FROM {locks} OFFSET 0) AS locks WHERE NOT CASE WHEN exclusive
        THEN pg_try_advisory_xact_lock(id) ELSE pg_try_advisory_xact_lock_shared(id) END LOOP
      o_codes[v.op] := -1;
    END LOOP;
  END IF;
  IF 0 = ANY (c_number) AND array_remove(w_row, NULL) <> '{}' THEN
    v_has_open_inserts := @.has_open_inserts();
  END IF;
  FOREACH v_end SLICE 1 IN ARRAY p_ends LOOP
    FOR v IN SELECT * FROM (SELECT at, number, CASE kind
          WHEN {CHECK} THEN coalesce((SELECT version FROM @.kv WHERE key = c.name),
            (SELECT version FROM @.run_rows WHERE key = c.name AND right(c.name, 1) = '/'),
            CASE WHEN v_has_open_inserts AND w_row[array_position(w_key, c.name)] IS NOT NULL
              AND @.is_key_taken(c.name) THEN -1 ELSE 0 END)
          WHEN {FENCE} THEN greatest((SELECT token FROM @.fences f WHERE f.name = c.name), number)
          WHEN {RANGE} THEN (SELECT count(*) FROM @.kv WHERE key >= c.name
            AND key < coalesce(c_end[at], {beyond_all}))
          WHEN {GRANT} THEN number
          ELSE coalesce((SELECT id FROM @.leases
            WHERE id = number AND ends > statement_timestamp() AND ends > clock_timestamp()), 0) END AS actual
        FROM (SELECT at, c_kind[at] kind, c_name[at] AS name, c_number[at] number
          FROM (SELECT generate_series(v_done[2] + 1, v_end[2]) at) s) c OFFSET 0) c
        WHERE actual <> number LOOP
      IF o_codes[c_op[v.at]] = 0 THEN
        -- A lease may only look expired because the server was away. The second lane calls `resume` first.
        o_codes[c_op[v.at]] := CASE WHEN c_kind[v.at] = {ALIVE} AND NOT p_wait THEN -1 ELSE v.at END;
        o_numbers[c_op[v.at]] := v.actual;
      END IF;
    END LOOP;
    FOR op IN v_done[1] + 1 .. v_end[1] LOOP
      IF o_codes[op] = 0 THEN
        o_numbers[op] := nextval('@.version');
      END IF;
    END LOOP;
    IF array_remove(w_row[v_done[3] + 1 : v_end[3]], NULL) <> '{}' THEN
      {write_runs}
    END IF;
    IF array_position(w_row, NULL, v_done[3] + 1) <= v_end[3] THEN
      WITH writes AS (SELECT w_key[at] AS key, w_value[at] AS value, o_numbers[w_op[at]] AS version,
            w_lease[at] AS lease
          FROM (SELECT generate_series(v_done[3] + 1, v_end[3]) at) s
          WHERE o_codes[w_op[at]] = 0 AND w_row[at] IS NULL),
        deleted AS (DELETE FROM @.kv WHERE key = ANY (ARRAY(SELECT key FROM writes WHERE value IS NULL))
          RETURNING key),
        put AS (INSERT INTO @.kv SELECT * FROM writes WHERE value IS NOT NULL ON CONFLICT (key)
          DO UPDATE SET value = excluded.value, version = excluded.version, lease = excluded.lease),
        logged AS (INSERT INTO @.changes (version, key, value) SELECT version, key, value FROM writes
          WHERE {is_subscribed} AND (value IS NOT NULL OR key IN (SELECT key FROM deleted)) RETURNING key)
      SELECT o_logged || array_agg(key) INTO o_logged FROM logged;
    END IF;
    IF c_kind && '{{FENCE}, {GRANT}, {RENEW}}' THEN
      FOR at IN v_done[2] + 1 .. v_end[2] LOOP
        CONTINUE WHEN o_codes[c_op[at]] <> 0;
        IF c_kind[at] = {FENCE} THEN
          INSERT INTO @.fences AS f VALUES (c_name[at], c_number[at])
            ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token;
        ELSIF c_kind[at] = {GRANT} THEN
          o_numbers[c_op[at]] := nextval('@.lease');
          INSERT INTO @.leases VALUES (o_numbers[c_op[at]], c_number[at],
            clock_timestamp() + c_number[at] * interval '1 microsecond');
        ELSIF c_kind[at] = {RENEW} THEN
          UPDATE @.leases SET ends = clock_timestamp() + ttl_us * interval '1 microsecond'
            WHERE id = c_number[at] AND ends > statement_timestamp();
        END IF;
      END LOOP;
    END IF;
    v_done := v_end;
  END LOOP;
  {claim}
  IF p_relaxed OR 0 <> ALL (o_codes) THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  {record}
  {commit_early}
END $body$;
"""
_CLAIM = """
  FOR at IN 1 .. cardinality(p_claims) LOOP
    o_claims[at] := @.claim_runs(p_claims[at]::jsonb);
    p_relaxed := p_relaxed AND json_array_length(o_claims[at]::json -> 'runs') = 0;
  END LOOP;
"""

# The server sends a response before it commits. A frozen node could block a large one, and so keep its locks.
_COMMIT_EARLY = """
  IF pg_column_size(o_claims) > 8000 THEN
    COMMIT;
  END IF;
"""

# `apply` for a batch that has only claims, as on a node that was idle. It needs none of the other parameters.
_APPLY_CLAIMS = """
CREATE PROCEDURE @.apply_claims(p_session text, p_batch bigint, p_relaxed boolean, p_claims text[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[], INOUT o_logged text[], INOUT o_claims text[])
LANGUAGE plpgsql AS $body$
BEGIN
  {begin}
  {safe}
  o_codes := array_fill(0::bigint, ARRAY[cardinality(p_claims)]);
  o_numbers := o_codes;
  {claim}
  IF p_relaxed THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  {record}
  {commit_early}
END $body$;
"""

_PARAMETERS = """p_wait boolean, p_relaxed boolean, p_ends int[],
  c_op int[], c_kind int[], c_name text[], c_number bigint[], c_end text[],
  w_op int[], w_key text[], w_value bytea[], w_lease bigint[], w_row text[], p_claims text[]"""
_IS_SUBSCRIBED = "EXISTS (SELECT FROM @.subscriptions WHERE starts_with(key, prefix))"

# Taking the root lock waits for the commits that have not seen the new subscription, and blocks later commits
# until it is visible.
_SUBSCRIBE = """
CREATE PROCEDURE @.subscribe(p_prefix text, p_seconds float) LANGUAGE plpgsql AS $body$
BEGIN
  {begin}
  {safe}
  UPDATE @.subscriptions SET ends = now() + p_seconds * interval '1 s' WHERE prefix = p_prefix;
  IF NOT FOUND THEN
    PERFORM pg_advisory_xact_lock(@.lock_id('root', ''));
    INSERT INTO @.subscriptions VALUES (p_prefix, pg_current_xact_id()::text::bigint,
      now() + p_seconds * interval '1 s') ON CONFLICT DO NOTHING;
  END IF;
END $body$;
"""

# Runs one commit inside an application's transaction (see `hosting.py`). Raising the error releases the locks
# immediately.
_APPLY_WITHIN = """
CREATE FUNCTION @.apply_within(p_session text, p_batch bigint, {parameters})
RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_synchronous text := current_setting('synchronous_commit');
  v_codes bigint[];
  v_numbers bigint[];
  v_logged text[];
  v_claims text[];
BEGIN
  CALL @.apply(p_session, p_batch, p_wait, p_relaxed, p_ends, c_op, c_kind, c_name, c_number, c_end,
    w_op, w_key, w_value, w_lease, w_row, p_claims, v_codes, v_numbers, v_logged, v_claims);
  IF v_codes[1] <> 0 THEN
    RAISE 'the commit is refused' USING ERRCODE = 'CT003', DETAIL = v_codes[1] || ' ' || v_numbers[1];
  END IF;
  -- The program has written something, even if `apply` has not.
  PERFORM set_config('synchronous_commit', v_synchronous, true);
  {safe}
END $body$;
"""

# With `p_due`, the lease is removed only if it is still expired. It may have been renewed in the meantime.
_END_LEASE = """
CREATE PROCEDURE @.end_lease(p_lease bigint, p_due boolean) LANGUAGE plpgsql AS $body$
DECLARE
  v_keys text[];
  v_version bigint;
BEGIN
  {begin}
  {safe}
  PERFORM @.resume();
  LOOP
    SELECT coalesce(array_agg(key), '{}') INTO v_keys FROM @.entries WHERE lease = p_lease AND lease <> 0;
    BEGIN
      PERFORM @.take(array_agg(id), array_agg(exclusive)) FROM (
        SELECT @.lock_id('lease', p_lease::text) AS id, true AS exclusive
        UNION ALL SELECT unnest(@.locks_of_write(key)), unnest('{true, false, false}'::boolean[])
          FROM unnest(v_keys) AS k (key)
      ) AS locks;
      IF p_due AND EXISTS (SELECT FROM @.leases WHERE id = p_lease AND ends > clock_timestamp()) THEN
        RETURN;
      END IF;
      IF NOT EXISTS (SELECT FROM @.entries WHERE lease = p_lease AND lease <> 0 AND key <> ALL (v_keys)) THEN
        DELETE FROM @.leases WHERE id = p_lease;
        v_version := nextval('@.version');
        WITH gone AS (DELETE FROM @.kv WHERE lease = p_lease AND lease <> 0 RETURNING key),
          runs AS (DELETE FROM @.run_rows WHERE lease = p_lease AND lease <> 0 RETURNING key)
        INSERT INTO @.changes (version, key) SELECT v_version, key
          FROM (TABLE gone UNION ALL TABLE runs) AS keys WHERE {is_subscribed};
        RETURN;
      END IF;
      -- It has got another key, whose lock has to be taken in its turn. The error releases all locks.
      RAISE EXCEPTION 'again' USING ERRCODE = 'CT002';
    EXCEPTION WHEN SQLSTATE 'CT002' THEN
      NULL;
    END;
  END LOOP;
END $body$;
"""


def _filled_in(sql: str) -> str:
    parts = {
        "write_runs": WRITE_RUNS,
        "claim": _CLAIM,
        "commit_early": _COMMIT_EARLY,
        "locks": _LOCKS_OF_BATCH,
        "parameters": _PARAMETERS,
        "is_subscribed": _IS_SUBSCRIBED,
    }
    kinds = {name: str(value) for name, value in vars(KIND).items() if name.isupper()}
    for name, text in (parts | kinds | {"beyond_all": BEYOND_ALL}).items():
        sql = sql.replace(f"{{{name}}}", text)
    return sql


STORE = _filled_in(f"{_LOCKS}{_RESUME}{RUNS}{_APPLY}{_APPLY_CLAIMS}{_APPLY_WITHIN}{_SUBSCRIBE}{_END_LEASE}")
"""The functions and procedures, with `{begin}`, `{safe}` and `{record}` still to be filled in."""
