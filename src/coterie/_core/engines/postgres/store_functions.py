"""The SQL of the Store. A commit locks only what it touches, so unrelated commits run side by side.

A commit is one call. It takes advisory locks on the names that it writes or checks, then checks, then takes
its version from a sequence, then writes. The locks are released when the commit is visible. So versions are a
serial order of all commits that conflict, and a key's version rises also when the key is deleted in between.

Locks are taken in one order, so that two commits cannot wait for each other. A key's groups (`groups_of`)
come last: a commit that adds or removes a key shares them, and one that checks a range has its group alone.

`p_wait` tells the two lanes of a node apart. In the first one a commit that does not get all its locks at
once is answered with the code -1 and has no effect; the node sends it again in the second one, which waits.
So a key that all nodes write slows down nothing else.

The procedures need READ COMMITTED, where a statement sees what was committed before it began: the checks
after a lock. Where the database has a stricter default they begin the transaction again.
"""

from __future__ import annotations

from ..common.commits import GRACE_S, RECONNECT_S

__all__ = ["BEGIN", "BEYOND_ALL", "STORE", "STORE_TABLES"]

BEYOND_ALL = "repeat(chr(1114111), 1024)"
"""A text after every key. With `$1 IS NULL OR key < $1`, a cached plan would read to the end of the table."""

STORE_TABLES = """
CREATE SEQUENCE @.version;
SELECT nextval('@.version');  -- From now on, the sequence's last value is one that was given out.
CREATE SEQUENCE @.lease;
CREATE TABLE @.kv (key text COLLATE "C" PRIMARY KEY, value bytea NOT NULL, version bigint NOT NULL,
  lease bigint NOT NULL) WITH (fillfactor = 80);
CREATE INDEX kv_lease ON @.kv (lease) WHERE lease <> 0;
CREATE TABLE @.fences (name text COLLATE "C" PRIMARY KEY, token bigint NOT NULL) WITH (fillfactor = 50);
-- A backup keeps the row of each renewal. With `ends` in the key, `statement_timestamp` skips the old ones.
CREATE TABLE @.leases (id bigint, ttl_us bigint NOT NULL, ends timestamptz, PRIMARY KEY (id, ends));
CREATE INDEX leases_ends ON @.leases (ends);
-- When the server was started, once `resume` has seen that. A crash or a promotion empties it.
CREATE UNLOGGED TABLE @.started (one boolean PRIMARY KEY DEFAULT true CHECK (one), at timestamptz NOT NULL);
-- For watches. A crash of the server empties these three, and a promoted standby has them empty, which is how
-- watches notice that they have to begin again.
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

# Groups get positive lock ids, and all other kinds negative ones. If two names collide, they only wait for
# each other.
_LOCKS = """
CREATE FUNCTION @.lock_id(p_kind text, p_name text) RETURNS bigint LANGUAGE sql IMMUTABLE AS $body$
  SELECT CASE p_kind WHEN 'group' THEN hashtextextended('@' || p_name, 7) & 9223372036854775807
    ELSE hashtextextended('@' || p_kind || p_name, 7) | '-9223372036854775808'::bigint END
$body$;

CREATE FUNCTION @.groups_of(p_key text) RETURNS text[] LANGUAGE sql IMMUTABLE AS $body$
  SELECT array_remove(ARRAY[split_part(p_key, '/', 1), CASE WHEN p_key LIKE '%/%/%/%' THEN
    split_part(p_key, '/', 1) || '/' || split_part(p_key, '/', 2) || '/' || split_part(p_key, '/', 3) || '/'
  END], NULL)
$body$;

CREATE FUNCTION @.group_of_range(p_prefix text) RETURNS text LANGUAGE sql IMMUTABLE AS $body$
  SELECT coalesce(substring(p_prefix from '^[^/]*/[^/]*/[^/]*/'), split_part(p_prefix, '/', 1))
$body$;

CREATE FUNCTION @.take(p_wait boolean, p_ops int[], p_ids bigint[], p_alone boolean[]) RETURNS int[]
LANGUAGE plpgsql AS $body$
DECLARE
  v_lock record;
  v_busy int[] := '{}';
BEGIN
  FOR v_lock IN SELECT id, bool_or(alone) AS alone, array_agg(op) AS ops
      FROM unnest(p_ops, p_ids, p_alone) AS t (op, id, alone) GROUP BY id ORDER BY id LOOP
    IF p_wait AND v_lock.alone THEN
      PERFORM pg_advisory_xact_lock(v_lock.id);
    ELSIF p_wait THEN
      PERFORM pg_advisory_xact_lock_shared(v_lock.id);
    ELSIF v_lock.alone AND NOT pg_try_advisory_xact_lock(v_lock.id)
        OR NOT v_lock.alone AND NOT pg_try_advisory_xact_lock_shared(v_lock.id) THEN
      v_busy := v_busy || v_lock.ops;
    END IF;
  END LOOP;
  RETURN v_busy;
END $body$;
"""

# Nobody could renew a lease while the server was away. So whatever judges leases calls this first, before it
# takes a lock. After a restart or a promotion, one caller extends them and gets true, and the others wait.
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

# Each step belongs to the operation `op`, counted from 1. An operation's code is 0, -1 for one that is busy,
# or which step of the batch failed, counted from 1. Its number is the version, the lease that was granted, or
# what a failed step found. The kinds of steps are those of `KIND`.
_APPLY = """
CREATE PROCEDURE @.apply(p_session text, p_batch bigint, p_wait boolean, p_relaxed boolean,
  p_ops int[], p_kinds smallint[], p_names text[], p_numbers bigint[], p_data bytea[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[]) LANGUAGE plpgsql AS $body$
DECLARE
  v_step record;
  v_busy int[];
  v_wrote boolean := false;
  v_version bigint;
  v_code bigint := 0;
  v_number bigint;
  v_found bigint;
  v_at bigint := 0;
BEGIN
  {begin}
  {safe}
  IF p_kinds && '{3, 7, 8}' THEN
    PERFORM @.resume();
  END IF;
  o_codes := '{}';
  o_numbers := '{}';
  -- Tokens of fences only rise, so one that is recorded already needs no lock for itself.
  SELECT @.take(p_wait, array_agg(op), array_agg(@.lock_id(kind, name)), array_agg(alone)) INTO v_busy FROM (
    SELECT s.op, 'key' AS kind, s.name, s.kind <> 1 AS alone
      FROM unnest(p_ops, p_kinds, p_names) AS s (op, kind, name) WHERE s.kind IN (1, 4, 5)
    UNION ALL SELECT s.op, 'fence', s.name, f.token IS NULL OR f.token < s.number
      FROM unnest(p_ops, p_kinds, p_names, p_numbers) AS s (op, kind, name, number)
      LEFT JOIN @.fences f ON f.name = s.name WHERE s.kind = 2
    UNION ALL SELECT s.op, 'lease', s.number::text, s.kind = 8
      FROM unnest(p_ops, p_kinds, p_numbers) AS s (op, kind, number) WHERE s.kind IN (3, 8)) AS locks;
  -- Now nobody else adds or removes these keys.
  SELECT coalesce(v_busy, '{}') || coalesce(
      @.take(p_wait, array_agg(op), array_agg(@.lock_id('group', name)), array_agg(alone)), '{}')
    INTO v_busy FROM (
    SELECT w.op, unnest(@.groups_of(w.name)) AS name, false AS alone FROM (
      SELECT s.op, s.kind, s.name, count(*) OVER (PARTITION BY s.name) AS times
        FROM unnest(p_ops, p_kinds, p_names) AS s (op, kind, name) WHERE s.kind IN (4, 5)) AS w
      LEFT JOIN @.kv k ON k.key = w.name
      WHERE p_wait OR w.times > 1 OR (k.key IS NULL) = (w.kind = 4)
    UNION ALL SELECT s.op, @.group_of_range(s.name), true
      FROM unnest(p_ops, p_kinds, p_names) AS s (op, kind, name) WHERE s.kind = 10) AS locks;
  FOR v_step IN SELECT s.op, s.kind, s.name, s.number, s.data
      FROM unnest(p_ops, p_kinds, p_names, p_numbers, p_data) AS s (op, kind, name, number, data) LOOP
    v_at := v_at + 1;
    IF v_step.kind = 0 THEN
      IF v_step.op = ANY (v_busy) THEN
        v_code := -1;
      END IF;
      o_codes := o_codes || v_code;
      o_numbers := o_numbers || coalesce(v_number, v_version, (SELECT last_value FROM @.version));
      v_code := 0;
      v_number := NULL;
      v_version := NULL;
    ELSIF v_code <> 0 OR v_step.op = ANY (v_busy) THEN
      CONTINUE;
    ELSIF v_step.kind = 4 THEN
      v_version := coalesce(v_version, nextval('@.version'));
      INSERT INTO @.kv AS k VALUES (v_step.name, v_step.data, v_version, v_step.number)
        ON CONFLICT (key) DO UPDATE
        SET value = excluded.value, version = excluded.version, lease = excluded.lease;
      INSERT INTO @.changes (version, key, value) VALUES (v_version, v_step.name, v_step.data);
      v_wrote := true;
    ELSIF v_step.kind = 1 THEN
      SELECT version INTO v_found FROM @.kv WHERE key = v_step.name;
      v_found := coalesce(v_found, 0);
      IF v_found <> v_step.number THEN
        v_code := v_at;
        v_number := v_found;
      END IF;
    ELSIF v_step.kind = 5 THEN
      DELETE FROM @.kv WHERE key = v_step.name;
      IF FOUND THEN
        v_version := coalesce(v_version, nextval('@.version'));
        INSERT INTO @.changes (version, key) VALUES (v_version, v_step.name);
        v_wrote := true;
      END IF;
    ELSIF v_step.kind = 2 THEN
      SELECT token INTO v_found FROM @.fences WHERE name = v_step.name;
      IF v_found > v_step.number THEN
        v_code := v_at;
        v_number := v_found;
      END IF;
    ELSIF v_step.kind = 6 THEN
      INSERT INTO @.fences AS f VALUES (v_step.name, v_step.number)
        ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token;
      v_wrote := v_wrote OR FOUND;
    ELSIF v_step.kind = 3 THEN
      PERFORM 1 FROM @.leases
        WHERE id = v_step.number AND ends > statement_timestamp() AND ends > clock_timestamp();
      IF NOT FOUND THEN
        v_code := v_at;
        v_number := v_step.number;
      END IF;
    ELSIF v_step.kind = 10 THEN
      SELECT count(*) INTO v_found FROM @.kv WHERE key >= v_step.name
        AND key < coalesce(convert_from(v_step.data, 'UTF8'), {beyond_all});
      IF v_found <> v_step.number THEN
        v_code := v_at;
        v_number := v_found;
      END IF;
    ELSIF v_step.kind = 7 THEN
      v_number := nextval('@.lease');
      INSERT INTO @.leases
        VALUES (v_number, v_step.number, clock_timestamp() + v_step.number * interval '1 microsecond');
      v_wrote := true;
    ELSIF v_step.kind = 8 THEN
      UPDATE @.leases SET ends = clock_timestamp() + ttl_us * interval '1 microsecond'
        WHERE id = v_step.number AND ends > statement_timestamp() AND ends > clock_timestamp();
      IF FOUND THEN
        v_wrote := true;
      ELSE
        v_code := v_at;
        v_number := v_step.number;
      END IF;
    END IF;
  END LOOP;
  IF p_relaxed OR NOT v_wrote THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  {record}
END $body$;
""".replace("{beyond_all}", BEYOND_ALL)

# What most batches are: one put with at most a check of its own key. It does what `apply` does in the first
# lane, in half the time: values come as they are and not in arrays, and there are few statements and
# expressions. `p_version` is the version that the key must be at, 0 for a key that must not be there, NULL
# for any.
_PUT = """
CREATE PROCEDURE @.put(p_session text, p_batch bigint, p_relaxed boolean,
  p_key text, p_version bigint, p_value bytea,
  INOUT o_codes bigint[], INOUT o_numbers bigint[]) LANGUAGE plpgsql AS $body$
DECLARE
  v_version bigint;
BEGIN
  {begin}
  {safe}
  o_codes := '{-1}';
  IF pg_try_advisory_xact_lock(@.lock_id('key', p_key)) THEN
    UPDATE @.kv SET value = p_value, version = nextval('@.version'), lease = 0
      WHERE key = p_key AND (p_version IS NULL OR version = p_version) RETURNING version INTO v_version;
    IF FOUND THEN
      o_codes := '{0}';
    ELSIF p_version > 0 OR EXISTS (SELECT FROM @.kv WHERE key = p_key) THEN
      o_codes := '{1}';
    ELSIF (SELECT bool_and(pg_try_advisory_xact_lock_shared(@.lock_id('group', name)))
        FROM unnest(@.groups_of(p_key)) AS g (name)) THEN
      INSERT INTO @.kv VALUES (p_key, p_value, nextval('@.version'), 0) RETURNING version INTO v_version;
      o_codes := '{0}';
    END IF;
  END IF;
  IF v_version IS NULL THEN
    o_numbers := ARRAY[coalesce((SELECT version FROM @.kv WHERE key = p_key), 0)];
  ELSE
    o_numbers := ARRAY[v_version];
    INSERT INTO @.changes (version, key, value) VALUES (v_version, p_key, p_value);
  END IF;
  IF p_relaxed OR v_version IS NULL THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  {record}
END $body$;
"""

# One commit within a transaction of the program: see `hosting.py`. The error releases the locks at once.
_APPLY_WITHIN = """
CREATE FUNCTION @.apply_within(p_session text, p_batch bigint, p_wait boolean, p_relaxed boolean,
  p_ops int[], p_kinds smallint[], p_names text[], p_numbers bigint[], p_data bytea[])
RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_synchronous text := current_setting('synchronous_commit');
  v_codes bigint[];
  v_numbers bigint[];
BEGIN
  CALL @.apply(p_session, p_batch, p_wait, p_relaxed, p_ops, p_kinds, p_names, p_numbers, p_data,
    v_codes, v_numbers);
  IF v_codes[1] <> 0 THEN
    RAISE 'the commit is refused' USING ERRCODE = 'CT003', DETAIL = v_codes[1] || ' ' || v_numbers[1];
  END IF;
  -- The program has written something, even if `apply` has not.
  PERFORM set_config('synchronous_commit', v_synchronous, true);
  {safe}
END $body$;
"""

# With `p_due` only if its time is over: it may have been renewed meanwhile.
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
    SELECT coalesce(array_agg(key), '{}') INTO v_keys FROM @.kv WHERE lease = p_lease AND lease <> 0;
    BEGIN
      PERFORM @.take(true, array_agg(0), array_agg(id), array_agg(alone)) FROM (
        SELECT @.lock_id('lease', p_lease::text) AS id, true AS alone
        UNION ALL SELECT @.lock_id('key', key), true FROM unnest(v_keys) AS k (key)
        UNION ALL SELECT @.lock_id('group', name), false
          FROM unnest(v_keys) AS k (key), unnest(@.groups_of(key)) AS g (name)
      ) AS locks;
      IF p_due AND EXISTS (SELECT FROM @.leases WHERE id = p_lease AND ends > clock_timestamp()) THEN
        RETURN;
      END IF;
      IF NOT EXISTS (SELECT FROM @.kv WHERE lease = p_lease AND lease <> 0 AND key <> ALL (v_keys)) THEN
        DELETE FROM @.leases WHERE id = p_lease;
        v_version := nextval('@.version');
        WITH gone AS (DELETE FROM @.kv WHERE lease = p_lease AND lease <> 0 RETURNING key)
        INSERT INTO @.changes (version, key) SELECT v_version, key FROM gone;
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

STORE = f"{_LOCKS}{_RESUME}{_APPLY}{_APPLY_WITHIN}{_PUT}{_END_LEASE}"
"""The functions and procedures, with `{begin}`, `{safe}` and `{record}` still to be filled in."""
