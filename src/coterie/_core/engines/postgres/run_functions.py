"""The SQL for the table of runs. `ports/run_table.py` explains the columns.

A claim is the last step of a batch of commits (`store_functions.py`), so it sees the slots that the batch has
freed. It skips the rows that another claim has locked. It also takes the Store's lock on each key, because a
commit checks a version first, and locks the row only when it writes.

A claim waits for one thing only: the lock of a queue that has a limit or a rate. It takes those locks in a
fixed order before it locks any row, and holds them until the end of its own statement.
"""

# ruff: noqa: S608 - the statements are put together from constants

from __future__ import annotations

from ...ports.run_table import RunColumns

__all__ = ["RUNS", "RUN_TABLES", "WRITE_RUNS"]

# Each index is partial, so that a query can use only the one that was made for it, even with a plan from when
# the table was empty. A step of a workflow changes no indexed column, and so writes to no index.
#
# By default, autovacuum waits until a fifth of the table has changed. With a million finished runs, claims
# would then step over 200,000 dead index entries.
RUN_TABLES = """
CREATE TABLE @.run_rows (
  version bigint NOT NULL, lease bigint NOT NULL,
  sort_at float8, created float8, began float8, ended float8, wake_at float8, due_at float8, deadline float8,
  task_version int NOT NULL, rank int, attempts int, inputs int, failed_inputs int, has_slot boolean,
  key text COLLATE "C" PRIMARY KEY, app text COLLATE "C" NOT NULL, task text COLLATE "C" NOT NULL,
  id text NOT NULL, status text COLLATE "C" NOT NULL, ready text COLLATE "C", queue text COLLATE "C",
  queue_key text COLLATE "C", lender text COLLATE "C", owner text COLLATE "C", batch text COLLATE "C",
  error_type text, error_message text, attributes jsonb, arguments jsonb,
  note bytea NOT NULL DEFAULT '', record bytea NOT NULL
) WITH (fillfactor = 90, vacuum_index_cleanup = on,
  autovacuum_vacuum_scale_factor = 0.005, autovacuum_vacuum_threshold = 5000,
  autovacuum_analyze_scale_factor = 0.05, autovacuum_analyze_threshold = 1000);
CREATE INDEX run_rows_ready ON @.run_rows (app, ready, rank, queue_key, sort_at) WHERE ready IS NOT NULL;
CREATE INDEX run_rows_due ON @.run_rows (app, due_at, key) WHERE due_at IS NOT NULL;
CREATE INDEX run_rows_owner ON @.run_rows (app, owner) WHERE owner IS NOT NULL;
CREATE INDEX run_rows_slot ON @.run_rows (app, queue, queue_key) WHERE has_slot;
CREATE INDEX run_rows_status ON @.run_rows (status, app, task, created) INCLUDE (queue, ended)
  WHERE created IS NOT NULL;
CREATE INDEX run_rows_lease ON @.run_rows (lease) WHERE lease <> 0;
CREATE INDEX run_rows_batch ON @.run_rows (app, batch) WHERE batch IS NOT NULL;
CREATE INDEX run_rows_attributes ON @.run_rows USING gin (attributes jsonb_path_ops)
  WHERE attributes IS NOT NULL;

-- All entries of the Store.
CREATE VIEW @.entries AS SELECT key, value, version, lease FROM @.kv
  UNION ALL SELECT key, note || record, version, lease FROM @.run_rows;

-- For users: see docs/run-states.md. The subquery makes it read-only.
CREATE VIEW @.runs AS SELECT app, task, task_version AS version, id, queue, status,
    to_timestamp(created) AS created_at, to_timestamp(wake_at) AS wakes_at,
    to_timestamp(began) AS began_at, to_timestamp(ended) AS ended_at,
    attempts, error_type, error_message, attributes, arguments
  FROM (SELECT * FROM @.run_rows WHERE created IS NOT NULL) AS run_rows;
"""

_NAMES = RunColumns.__struct_fields__
_COLUMNS = ", ".join(_NAMES)
_VALUES = ", ".join(f"r.{name}" for name in _NAMES)
# The server's clock orders inserted runs, because the clocks of the senders differ.
_SET_BY_SERVER = {"sort_at": "coalesce(r.wake_at, date_part('epoch', clock_timestamp()))"}
_INSERTED_VALUES = ", ".join(_SET_BY_SERVER.get(name, f"r.{name}") for name in _NAMES)
_UPDATES = ", ".join(f"{name} = excluded.{name}" for name in _NAMES)

# A part of `apply`. `w_row` holds the columns as JSON for the writes that go to this table. It is empty for
# a `JournalPut`, which is what each step of a workflow writes.
WRITE_RUNS = f"""
  WITH writes AS (SELECT w_key[at] AS key, w_value[at] AS value, o_numbers[w_op[at]] AS version,
        w_lease[at] AS lease, w_row[at] AS columns
      FROM (SELECT generate_series(v_done[3] + 1, v_end[3]) at) s
      WHERE o_codes[w_op[at]] = 0 AND w_row[at] IS NOT NULL),
    deleted AS (DELETE FROM @.run_rows WHERE key = ANY (ARRAY(SELECT key FROM writes WHERE value IS NULL))
      RETURNING key),
    journaled AS (UPDATE @.run_rows r SET note = '', record = w.value, version = w.version FROM writes w
      WHERE r.key = w.key AND r.key = ANY (ARRAY(SELECT key FROM writes WHERE columns = ''))),
    put AS (INSERT INTO @.run_rows (key, record, version, lease, {_COLUMNS})
      SELECT w.key, w.value, w.version, w.lease, {_VALUES}
      FROM writes w, jsonb_populate_record(NULL::@.run_rows, nullif(w.columns, '')::jsonb) r
      WHERE w.value IS NOT NULL AND w.columns <> ''
      ON CONFLICT (key) DO UPDATE SET note = '', record = excluded.record, version = excluded.version,
        lease = excluded.lease, {_UPDATES}),
    logged AS (INSERT INTO @.changes (version, key, value) SELECT version, key, value FROM writes
      WHERE {{is_subscribed}} AND (value IS NOT NULL OR key IN (SELECT key FROM deleted)) RETURNING key)
  SELECT o_logged || array_agg(key) INTO o_logged FROM logged;
"""

# `apply` for a batch that only replaces one run's record, as the end of a task does at an ordinary rate. If
# anything is in the way, it reports that it could not get its locks, and `apply` then finds out what.
# `p_absent` are keys that must not exist, such as the run's mailbox.
_UPDATE = f"""
CREATE PROCEDURE @.update_run(p_session text, p_batch bigint,
  p_key text, p_version bigint, p_value bytea, p_lease bigint, p_columns text, p_absent text[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[], INOUT o_logged text[], INOUT o_claims text[])
LANGUAGE plpgsql AS $body$
DECLARE
  r @.run_rows := jsonb_populate_record(NULL::@.run_rows, p_columns::jsonb);
  v_locks bigint[] := @.locks_of_write(p_key);
  v_has_locks boolean;
  v_key text;
  v_is_subscribed boolean;
BEGIN
  {{begin}}
  {{safe}}
  o_codes := ARRAY[-1];
  o_numbers := ARRAY[0];
  v_has_locks := pg_try_advisory_xact_lock(v_locks[1]) AND pg_try_advisory_xact_lock_shared(v_locks[2])
    AND pg_try_advisory_xact_lock_shared(v_locks[3])
    AND pg_try_advisory_xact_lock_shared(@.lock_id('lease', p_lease::text));
  FOREACH v_key IN ARRAY p_absent LOOP
    v_has_locks := v_has_locks AND pg_try_advisory_xact_lock_shared(@.lock_id('key', v_key));
  END LOOP;
  IF v_has_locks THEN
    o_numbers[1] := nextval('@.version');
    UPDATE @.run_rows SET note = '', record = p_value, version = o_numbers[1], lease = p_lease,
        ({_COLUMNS}) = ({_VALUES})
      WHERE key = p_key AND version = p_version AND NOT EXISTS (SELECT FROM @.kv WHERE key = ANY (p_absent))
        AND (p_lease = 0 OR EXISTS (SELECT FROM @.leases
          WHERE id = p_lease AND ends > statement_timestamp() AND ends > clock_timestamp()))
      RETURNING {{is_subscribed}} INTO v_is_subscribed;
    IF FOUND THEN
      o_codes[1] := 0;
    END IF;
    IF v_is_subscribed THEN
      INSERT INTO @.changes (version, key, value) VALUES (o_numbers[1], p_key, p_value);
      o_logged := ARRAY[p_key];
    END IF;
  END IF;
  {{record}}
END $body$;
"""

# The application calls this in its own transaction: see `sql/direct_starts.py`. It takes no lock that a node
# needs. It returns NULL, and inserts nothing, unless this engine is the one that drains the app's outbox.
#
# Otherwise it returns whether it has sent a hint. A transaction that notifies holds a server-wide lock while
# it commits, so only one open transaction at a time does. Such a transaction also cannot be prepared.
_INSERT = f"""
CREATE FUNCTION @.insert_runs(p_app text, p_engine_id text, p_runs text) RETURNS boolean
LANGUAGE plpgsql AS $body$
DECLARE
  -- For `has_open_inserts`, which holds this lock only for an instant.
  v_locked text := pg_advisory_xact_lock_shared(@.lock_id('inserting', ''));
BEGIN
  IF NOT EXISTS (SELECT FROM @.kv
      WHERE key = p_app || '/engine-id' AND value = convert_to(p_engine_id, 'UTF8')) THEN
    RETURN NULL;
  END IF;
  INSERT INTO @.run_rows (key, record, version, lease, {_COLUMNS})
    SELECT run ->> 0, decode(run ->> 1, 'base64'), nextval('@.version'), 0,
      {_INSERTED_VALUES}
    FROM jsonb_array_elements(p_runs::jsonb) AS run, jsonb_populate_record(NULL::@.run_rows, run -> 2) r
    ON CONFLICT DO NOTHING;
  IF current_setting('max_prepared_transactions') = '0' AND pg_try_advisory_xact_lock(@.lock_id('notify', ''))
  THEN
    PERFORM pg_notify('@', 'inserted');
    RETURN true;
  END IF;
  RETURN false;
END $body$;
"""

# A node that inserted the key of an uncommitted row would wait for the application's transaction. Only an
# INSERT can notice such a row. So while any are possible, a node first tries one, and rolls it back.
_UNCOMMITTED = """
CREATE FUNCTION @.has_open_inserts() RETURNS boolean LANGUAGE plpgsql AS $body$
BEGIN
  IF pg_try_advisory_xact_lock(@.lock_id('inserting', '')) THEN
    RAISE 'release the lock' USING ERRCODE = 'CT002';
  END IF;
  RETURN true;
EXCEPTION WHEN SQLSTATE 'CT002' THEN
  RETURN false;
END $body$;

CREATE FUNCTION @.is_key_taken(p_key text) RETURNS boolean LANGUAGE plpgsql SET lock_timeout = '2ms' AS $body$
BEGIN
  INSERT INTO @.run_rows (key, record, version, lease, app, task, task_version, id, status)
    VALUES (p_key, '', 0, 0, '', '', 0, '', '');
  RAISE 'roll back' USING ERRCODE = 'CT002';
EXCEPTION
  WHEN SQLSTATE 'CT002' THEN RETURN false;
  WHEN lock_not_available OR unique_violation THEN RETURN true;
END $body$;
"""

# One index lookup for each group, however many runs it has.
_GROUPS = """
CREATE FUNCTION @.run_groups(p_app text) RETURNS text[] LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
  v_groups text[] := '{}';
  v_group text := '';
BEGIN
  LOOP
    SELECT ready INTO v_group FROM @.run_rows WHERE app = p_app AND ready > v_group ORDER BY ready LIMIT 1;
    EXIT WHEN NOT FOUND;
    v_groups := v_groups || v_group;
  END LOOP;
  RETURN v_groups;
END $body$;
"""

# Chooses and locks the next runs of one ready queue, by the rules in `worker/queue_limits.py`. It seeks to
# each rank and each key, so it never reads the runs of a key that is at its limit.
_CHOOSE = """
CREATE FUNCTION @.choose_runs(p_app text, p_now float8, p_queue jsonb, p_groups text[], p_most int,
  INOUT io_room jsonb, INOUT io_last jsonb, OUT o_keys text[], OUT o_was_locked boolean)
LANGUAGE plpgsql AS $body$
DECLARE
  v_rank int := -1;
  v_start text COLLATE "C";
  v_from text COLLATE "C";
  v_key text COLLATE "C";
  v_has_wrapped boolean;
  v_wanted int;
  v_pool text;
  v_run record;
BEGIN
  o_keys := '{}';
  LOOP
    SELECT min(rank) INTO v_rank FROM unnest(p_groups) g, LATERAL (SELECT rank FROM @.run_rows
      WHERE app = p_app AND ready = g AND rank > v_rank ORDER BY rank LIMIT 1) AS first;
    EXIT WHEN v_rank IS NULL;
    v_start := coalesce((io_last ->> v_rank::text) || chr(1), '');  -- Right after the key served last.
    v_from := v_start;
    v_has_wrapped := false;
    LOOP
      SELECT min(queue_key) INTO v_key FROM unnest(p_groups) g, LATERAL (SELECT queue_key FROM @.run_rows
        WHERE app = p_app AND ready = g AND rank = v_rank AND queue_key >= v_from
        ORDER BY queue_key LIMIT 1) AS first;
      IF v_key IS NULL OR (v_has_wrapped AND v_key >= v_start) THEN
        EXIT WHEN v_has_wrapped OR v_start = '';
        v_has_wrapped := true;
        v_from := '';
        CONTINUE;
      END IF;
      v_from := v_key || chr(1);
      v_wanted := p_most - cardinality(o_keys);
      IF p_queue ? 'per_key' THEN
        SELECT least(v_wanted, (p_queue ->> 'per_key')::int - count(*)) INTO v_wanted FROM @.run_rows s
          WHERE app = p_app AND queue = p_queue ->> 'queue' AND queue_key = v_key AND has_slot
            AND (SELECT has_slot AND queue_key = v_key FROM @.run_rows WHERE key = s.lender) IS NOT true;
        CONTINUE WHEN v_wanted <= 0;
      END IF;
      FOR v_run IN SELECT key, ready FROM unnest(p_groups) g, LATERAL (SELECT key, ready, sort_at
          FROM @.run_rows WHERE app = p_app AND ready = g AND rank = v_rank AND queue_key = v_key
            AND coalesce(due_at > p_now, true)
          ORDER BY sort_at LIMIT v_wanted FOR UPDATE SKIP LOCKED) AS oldest
          ORDER BY sort_at LIMIT v_wanted LOOP
        v_pool := p_queue -> 'pools' ->> v_run.ready;
        IF (io_room ->> v_pool)::int <= 0 THEN
          RETURN;
        END IF;
        IF NOT pg_try_advisory_xact_lock(@.lock_id('key', v_run.key)) THEN
          o_was_locked := true;
          EXIT;  -- The later runs of this key must not overtake it.
        END IF;
        o_keys := o_keys || v_run.key;
        io_room := io_room || jsonb_build_object(v_pool, (io_room ->> v_pool)::int - 1);
        io_last := io_last || jsonb_build_object(v_rank, v_key);
      END LOOP;
      IF cardinality(o_keys) = p_most THEN
        RETURN;
      END IF;
    END LOOP;
  END LOOP;
END $body$;
"""

# The algorithm of `grant_units` in `kernel/rate.py`. It lowers `io_most` to what the rate allows, and then
# says when one more run may begin.
_LIMIT_RATE = """
CREATE FUNCTION @.limit_rate(p_interval_s float8, p_burst int,
  INOUT io_due float8, INOUT io_most int, OUT o_next_unit_s float8) LANGUAGE plpgsql AS $body$
DECLARE
  v_time float8 := date_part('epoch', clock_timestamp());
  v_horizon float8 := v_time + p_interval_s * p_burst;
BEGIN
  io_due := least(greatest(io_due, v_time), v_horizon);  -- The rate may have been lower before.
  IF io_due + io_most * p_interval_s > v_horizon THEN
    io_most := floor((v_horizon - io_due) / p_interval_s + 1e-3);
    o_next_unit_s := io_due + (io_most + 1) * p_interval_s - v_horizon;
  END IF;
END $body$;
"""

# `p_claim` is a `Claim`.
_CLAIM = """
CREATE FUNCTION @.claim_runs(p_claim jsonb) RETURNS json LANGUAGE plpgsql
SET enable_bitmapscan = off SET enable_sort = off AS $body$
DECLARE
  v_app text := p_claim ->> 'app';
  v_now float8 := p_claim ->> 'now';
  v_room jsonb := p_claim -> 'room';
  v_waiting text[] := @.run_groups(v_app);
  v_queue jsonb;
  v_state jsonb;
  v_interval_s float8;
  v_due float8;
  v_most int;
  v_chosen record;
  v_runs json[] := '{}';
  v_retry_s float8;
  v_next_unit_s float8;
BEGIN
  IF NOT pg_try_advisory_xact_lock_shared(@.lock_id('root', '')) THEN
    RETURN json_build_object('runs', v_runs, 'waiting', v_waiting, 'retry_s', {soon_s});
  END IF;
  IF jsonb_path_exists(p_claim, '$.queues[*].queue') THEN
    PERFORM pg_advisory_xact_lock(id) FROM (SELECT @.lock_id('key', q ->> 'state_key') AS id
      FROM jsonb_array_elements(p_claim -> 'queues') q
      WHERE q ?| {limits} AND q -> 'pools' ?| v_waiting ORDER BY id) AS locks;
  END IF;
  FOR at IN 0 .. jsonb_array_length(p_claim -> 'queues') - 1 LOOP
    v_queue := p_claim -> 'queues' -> at;
    CONTINUE WHEN NOT v_queue -> 'pools' ?| v_waiting;
    v_most := v_queue ->> 'most';
    v_state := '{"due": 0, "last": {}}';
    IF v_queue ? 'state_key' THEN
      v_state := coalesce(
        (SELECT convert_from(value, 'UTF8')::jsonb FROM @.kv WHERE key = v_queue ->> 'state_key'), v_state);
    END IF;
    IF v_queue ? 'concurrency' THEN
      SELECT least(v_most, (v_queue ->> 'concurrency')::int - count(*)) INTO v_most FROM @.run_rows s
        WHERE app = v_app AND queue = v_queue ->> 'queue' AND has_slot
          AND (SELECT has_slot FROM @.run_rows WHERE key = s.lender) IS NOT true;
      CONTINUE WHEN v_most <= 0;
    END IF;
    v_interval_s := v_queue ->> 'interval_s';
    v_due := v_state ->> 'due';
    v_next_unit_s := NULL;
    IF v_interval_s IS NOT NULL THEN
      SELECT * INTO v_due, v_most, v_next_unit_s
        FROM @.limit_rate(v_interval_s, (v_queue ->> 'burst')::int, v_due, v_most);
    END IF;
    v_chosen := @.choose_runs(v_app, v_now, v_queue,
      ARRAY(SELECT g FROM unnest(v_waiting) g WHERE v_queue -> 'pools' ? g),
      v_most, v_room, v_state -> 'last');
    v_room := v_chosen.io_room;
    IF v_chosen.o_was_locked THEN
      v_retry_s := least(v_retry_s, {soon_s});
    END IF;
    IF cardinality(v_chosen.o_keys) = v_most THEN  -- Otherwise it is not the rate that holds runs back.
      v_retry_s := least(v_retry_s, v_next_unit_s);
    END IF;
    CONTINUE WHEN v_chosen.o_keys = '{}' AND v_due >= (v_state ->> 'due')::float8;
    WITH claimed AS (UPDATE @.run_rows SET status = 'running', ready = NULL, owner = p_claim ->> 'owner',
          has_slot = has_slot OR v_queue ? 'queue', began = coalesce(began, v_now), due_at = deadline,
          note = decode(p_claim ->> 'note', 'base64'), version = nextval('@.version')
        WHERE key = ANY (v_chosen.o_keys) RETURNING key, version, note, record),
      logged AS (INSERT INTO @.changes (version, key, value) SELECT version, key, note || record
        FROM claimed WHERE {is_subscribed})
    SELECT v_runs || array_agg(json_build_array(key, encode(record, 'hex'), version)
      ORDER BY array_position(v_chosen.o_keys, key)) INTO v_runs FROM claimed;
    -- A queue without limits stores only whose turn it is, and does not wait to do so.
    IF v_queue ?| {limits} OR (v_queue ? 'queue' AND v_chosen.io_last <> v_state -> 'last') THEN
      v_state := jsonb_build_object('last', v_chosen.io_last,
        'due', v_due + cardinality(v_chosen.o_keys) * coalesce(v_interval_s, 0));
      INSERT INTO @.kv
        SELECT v_queue ->> 'state_key', convert_to(v_state::text, 'UTF8'), nextval('@.version'), 0
        WHERE pg_try_advisory_xact_lock(@.lock_id('key', v_queue ->> 'state_key'))
        ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = excluded.version;
    END IF;
  END LOOP;
  IF cardinality(v_runs) > 0 THEN
    v_waiting := @.run_groups(v_app);
  END IF;
  RETURN json_build_object('runs', v_runs, 'waiting', v_waiting, 'retry_s', v_retry_s, 'next_due_at',
    (SELECT due_at FROM @.run_rows WHERE app = v_app AND due_at IS NOT NULL ORDER BY due_at LIMIT 1));
END $body$;
""".replace("{limits}", "'{concurrency, per_key, interval_s}'").replace("{soon_s}", "0.01")

RUNS = f"{_UPDATE}{_INSERT}{_UNCOMMITTED}{_GROUPS}{_CHOOSE}{_LIMIT_RATE}{_CLAIM}"
"""The functions, with the placeholders of `store_functions.py`."""
