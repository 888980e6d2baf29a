-- The Store. A commit locks only what it touches, so unrelated commits run in parallel.
--
-- A batch of commits is one call of `apply`. It takes advisory locks on the names that it writes or checks,
-- runs the checks, takes its versions from a sequence, and then writes. The locks are released when the batch
-- becomes visible. So versions give a serial order of all conflicting commits, and a key's version increases
-- even if the key is deleted in between.
--
-- Every write also takes two wider locks in shared mode. One is the lock of its key's group (`group_of`),
-- which a commit that checks a range takes exclusively. The other is the root lock, which `subscribe` takes
-- exclusively.


-- Returns the number that stands for a kind of condition in a batch. The planner replaces each call with a
-- constant. Granting and renewing a lease are also encoded as conditions.
CREATE FUNCTION coterie.kind(p_name text) RETURNS int LANGUAGE sql IMMUTABLE AS $body$
  SELECT array_position('{check, fence, range, alive, grant, renew}', p_name) - 1
$body$;


CREATE FUNCTION coterie.group_of(p_key text) RETURNS text LANGUAGE sql IMMUTABLE AS $body$
  SELECT split_part(p_key, '/', 1) || '/' || split_part(p_key, '/', 2) || '/' || split_part(p_key, '/', 3)
$body$;


-- Returns the locks that a write needs: the first one exclusively, and the other two in shared mode.
CREATE FUNCTION coterie.locks_of_write(p_key text) RETURNS bigint[]
LANGUAGE sql IMMUTABLE AS $body$
  SELECT ARRAY[
    coterie.lock_id('key', p_key),
    coterie.lock_id('group', coterie.group_of(p_key)),
    coterie.lock_id('root', '')
  ]
$body$;


-- Returns the locks that each operation of a batch needs. The parameters are those of `apply`.
CREATE FUNCTION coterie.locks_of_batch(
  c_op int[], c_kind int[], c_name text[], c_number bigint[], w_op int[], w_key text[]
) RETURNS TABLE (op int, id bigint, exclusive boolean) LANGUAGE sql STABLE AS $body$
  SELECT op,
    CASE
      WHEN kind = coterie.kind('check') THEN coterie.lock_id('key', name)
      WHEN kind = coterie.kind('fence') THEN coterie.lock_id('fence', name)
      WHEN kind <> coterie.kind('range') THEN coterie.lock_id('lease', number::text)
      WHEN name LIKE '%/%/%/%' THEN coterie.lock_id('group', coterie.group_of(name))
      ELSE coterie.lock_id('root', '')
    END,
    CASE
      -- Fencing tokens only increase, so a token that is already recorded needs no exclusive lock.
      WHEN kind = coterie.kind('fence')
        THEN coalesce((SELECT token < number FROM coterie.fences f WHERE f.name = c.name), true)
      ELSE kind IN (coterie.kind('range'), coterie.kind('renew'))
    END
  FROM (SELECT unnest(c_op) op, unnest(c_kind) kind, unnest(c_name) AS name, unnest(c_number) number) c
  WHERE kind <> coterie.kind('grant')
  UNION ALL
  SELECT op, unnest(coterie.locks_of_write(key)), unnest('{true, false, false}'::boolean[])
  FROM (SELECT unnest(w_op) op, unnest(w_key) AS key) w
$body$;


-- Waits for locks, in a fixed order to avoid deadlocks.
CREATE FUNCTION coterie.take(p_ids bigint[], p_exclusive boolean[]) RETURNS void
LANGUAGE plpgsql AS $body$
DECLARE
  v_lock record;
BEGIN
  FOR v_lock IN
    SELECT id, bool_or(exclusive) AS exclusive FROM unnest(p_ids, p_exclusive) AS t (id, exclusive)
    GROUP BY id ORDER BY id
  LOOP
    IF v_lock.exclusive THEN
      PERFORM pg_advisory_xact_lock(v_lock.id);
    ELSE
      PERFORM pg_advisory_xact_lock_shared(v_lock.id);
    END IF;
  END LOOP;
END $body$;


-- Returns the earliest end of a lease after an outage. The 60 and the 2 seconds are GRACE_S and RECONNECT_S
-- in engines/common/commits.py.
CREATE FUNCTION coterie.end_after_outage(p_ttl_us bigint) RETURNS timestamptz
LANGUAGE sql AS $body$
  SELECT clock_timestamp() + (least(p_ttl_us / 1e6, 60) + 2) * interval '1 s'
$body$;


-- No client can renew a lease while the server is down. So any code that decides whether a lease has expired
-- calls this first, before it takes a lock. After a restart or a promotion, one caller extends the leases and
-- gets true, while the other callers wait.
CREATE FUNCTION coterie.resume() RETURNS boolean LANGUAGE plpgsql AS $body$
BEGIN
  IF EXISTS (SELECT FROM coterie.started WHERE at = pg_postmaster_start_time()) THEN
    RETURN false;
  END IF;
  INSERT INTO coterie.started AS s VALUES (true, pg_postmaster_start_time())
    ON CONFLICT (one) DO UPDATE SET at = excluded.at WHERE s.at <> excluded.at;
  IF NOT FOUND THEN
    RETURN false;
  END IF;
  UPDATE coterie.leases SET ends = coterie.end_after_outage(ttl_us)
    WHERE ends < coterie.end_after_outage(ttl_us) AND ttl_us > 0;
  RETURN true;
END $body$;


-- Applies a batch of operations. `pack` in operations.py builds the parameters.
--
-- p_wait     distinguishes a node's two lanes. In the first lane, an operation that cannot get all its locks
--            immediately has no effect. The node then resends it in the second lane, which waits for locks.
--            So a key that all nodes write does not slow down other commits.
-- p_relaxed  says that the batch need not wait for the disk.
-- p_ends     divides the batch into segments in which no operation depends on an earlier one. So one
--            statement can check a segment, and one can write it. Each row has the numbers of the segment's
--            last operation, condition and write.
-- c_*        are the columns of the conditions. `c_op` is the number of the operation, starting at 1.
-- w_*        are the columns of the writes. `w_row` is NULL for an ordinary key. For a run, it holds the
--            row's columns as JSON, or is empty if only the journal changes, as at each step of a workflow.
-- p_claims   are claims of runs, which come after all writes.
--
-- o_codes    has, for each operation, 0 for success, -1 if it could not get its locks, or the number of the
--            condition that failed.
-- o_numbers  has the version, the id of the granted lease, or the value that the failed condition found.
-- o_logged   lists the keys whose changes were logged because a client has subscribed to them.
-- o_claims   are the results of the claims.
CREATE PROCEDURE coterie.apply(
  p_session text, p_batch bigint, p_wait boolean, p_relaxed boolean, p_ends int[],
  c_op int[], c_kind int[], c_name text[], c_number bigint[], c_end text[],
  w_op int[], w_key text[], w_value bytea[], w_lease bigint[], w_row text[], p_claims text[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[], INOUT o_logged text[], INOUT o_claims text[]
) LANGUAGE plpgsql AS $body$
DECLARE
  v record;
  v_done int[] := '{0, 0, 0}';
  v_end int[];
  v_has_open_inserts boolean := false;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  o_codes := array_fill(0::bigint, ARRAY[p_ends[array_length(p_ends, 1)][1]]);
  o_numbers := o_codes;
  IF p_wait OR c_kind && ARRAY[coterie.kind('grant'), coterie.kind('renew')] THEN
    PERFORM coterie.resume();
  END IF;

  -- Take the locks.
  IF p_wait THEN
    PERFORM coterie.take(array_agg(id), array_agg(exclusive))
      FROM coterie.locks_of_batch(c_op, c_kind, c_name, c_number, w_op, w_key);
  ELSE
    FOR v IN
      SELECT op
      FROM (SELECT * FROM coterie.locks_of_batch(c_op, c_kind, c_name, c_number, w_op, w_key) OFFSET 0) locks
      WHERE NOT CASE
        WHEN exclusive THEN pg_try_advisory_xact_lock(id)
        ELSE pg_try_advisory_xact_lock_shared(id)
      END
    LOOP
      o_codes[v.op] := -1;
    END LOOP;
  END IF;
  IF 0 = ANY (c_number) AND array_remove(w_row, NULL) <> '{}' THEN
    v_has_open_inserts := coterie.has_open_inserts();
  END IF;

  FOREACH v_end SLICE 1 IN ARRAY p_ends LOOP
    -- Check the segment's conditions. One fails if the actual number differs from the expected one.
    FOR v IN
      SELECT * FROM (
        SELECT at, number,
          CASE kind
            WHEN coterie.kind('check') THEN coalesce(
              (SELECT version FROM coterie.run_rows WHERE key = c.name AND right(c.name, 1) = '/'),
              (SELECT version FROM coterie.kv WHERE key = c.name),
              CASE
                WHEN v_has_open_inserts AND w_row[array_position(w_key, c.name)] IS NOT NULL
                  AND coterie.is_key_taken(c.name) THEN -1
                ELSE 0
              END)
            WHEN coterie.kind('fence') THEN
              greatest((SELECT token FROM coterie.fences f WHERE f.name = c.name), number)
            WHEN coterie.kind('range') THEN (
              -- The default sorts after every key. With IS NULL, a cached plan would read the whole table.
              SELECT count(*) FROM coterie.kv
              WHERE key >= c.name AND key < coalesce(c_end[at], repeat(chr(1114111), 1024)))
            WHEN coterie.kind('grant') THEN number
            ELSE coalesce((
              SELECT id FROM coterie.leases
              WHERE id = number AND ends > statement_timestamp() AND ends > clock_timestamp()), 0)
          END AS actual
        FROM (
          SELECT at, c_kind[at] kind, c_name[at] AS name, c_number[at] number
          FROM (SELECT generate_series(v_done[2] + 1, v_end[2]) at) s
        ) c
        OFFSET 0
      ) c
      WHERE actual <> number
    LOOP
      IF o_codes[c_op[v.at]] = 0 THEN
        -- A lease may only look expired because the server was away. The second lane calls `resume` first.
        o_codes[c_op[v.at]] := CASE
          WHEN c_kind[v.at] = coterie.kind('alive') AND NOT p_wait THEN -1
          ELSE v.at
        END;
        o_numbers[c_op[v.at]] := v.actual;
      END IF;
    END LOOP;

    FOR op IN v_done[1] + 1 .. v_end[1] LOOP
      IF o_codes[op] = 0 THEN
        o_numbers[op] := nextval('coterie.version');
      END IF;
    END LOOP;

    -- Write the runs.
    IF array_remove(w_row[v_done[3] + 1 : v_end[3]], NULL) <> '{}' THEN
      WITH writes AS (
        SELECT w_key[at] AS key, w_value[at] AS value, o_numbers[w_op[at]] AS version, w_lease[at] AS lease,
          w_row[at] AS columns
        FROM (SELECT generate_series(v_done[3] + 1, v_end[3]) at) s
        WHERE o_codes[w_op[at]] = 0 AND w_row[at] IS NOT NULL
      ), deleted AS (
        DELETE FROM coterie.run_rows WHERE key = ANY (ARRAY(SELECT key FROM writes WHERE value IS NULL))
        RETURNING key
      ), journaled AS (
        UPDATE coterie.run_rows r SET note = '', record = w.value, version = w.version
        FROM writes w
        WHERE r.key = w.key AND r.key = ANY (ARRAY(SELECT key FROM writes WHERE columns = ''))
      ), put AS (
        INSERT INTO coterie.run_rows (key, record, version, lease,
          app, task, task_version, id, status, sort_at, created, began, ended, wake_at, due_at, deadline,
          ready, queue, rank, queue_key, has_slot, lender, owner, attempts, error_type, error_message,
          attributes, arguments, batch, inputs, failed_inputs, has_parent)
        SELECT w.key, w.value, w.version, w.lease,
          r.app, r.task, r.task_version, r.id, r.status, r.sort_at, r.created, r.began, r.ended, r.wake_at,
          r.due_at, r.deadline, r.ready, r.queue, r.rank, r.queue_key, r.has_slot, r.lender, r.owner,
          r.attempts, r.error_type, r.error_message, r.attributes, r.arguments, r.batch, r.inputs,
          r.failed_inputs, r.has_parent
        FROM writes w, jsonb_populate_record(NULL::coterie.run_rows, nullif(w.columns, '')::jsonb) r
        WHERE w.value IS NOT NULL AND w.columns <> ''
        ON CONFLICT (key) DO UPDATE SET
          note = '', record = excluded.record, version = excluded.version, lease = excluded.lease,
          app = excluded.app, task = excluded.task, task_version = excluded.task_version, id = excluded.id,
          status = excluded.status, sort_at = excluded.sort_at, created = excluded.created,
          began = excluded.began, ended = excluded.ended, wake_at = excluded.wake_at,
          due_at = excluded.due_at, deadline = excluded.deadline, ready = excluded.ready,
          queue = excluded.queue, rank = excluded.rank, queue_key = excluded.queue_key,
          has_slot = excluded.has_slot, lender = excluded.lender, owner = excluded.owner,
          attempts = excluded.attempts, error_type = excluded.error_type,
          error_message = excluded.error_message, attributes = excluded.attributes,
          arguments = excluded.arguments, batch = excluded.batch, inputs = excluded.inputs,
          failed_inputs = excluded.failed_inputs, has_parent = excluded.has_parent
      ), logged AS (
        INSERT INTO coterie.changes (version, key, value)
        SELECT version, key, value FROM writes
        WHERE EXISTS (SELECT FROM coterie.subscriptions WHERE prefix = ANY (coterie.scopes_of(key)))
          AND (value IS NOT NULL OR key IN (SELECT key FROM deleted))
        RETURNING key
      )
      SELECT o_logged || array_agg(key) INTO o_logged FROM logged;
      PERFORM coterie.reopen_keys(w_key[v_done[3] + 1 : v_end[3]]);
    END IF;

    -- Write the ordinary keys.
    IF array_position(w_row, NULL, v_done[3] + 1) <= v_end[3] THEN
      WITH writes AS (
        SELECT w_key[at] AS key, w_value[at] AS value, o_numbers[w_op[at]] AS version, w_lease[at] AS lease
        FROM (SELECT generate_series(v_done[3] + 1, v_end[3]) at) s
        WHERE o_codes[w_op[at]] = 0 AND w_row[at] IS NULL
      ), deleted AS (
        DELETE FROM coterie.kv WHERE key = ANY (ARRAY(SELECT key FROM writes WHERE value IS NULL))
        RETURNING key
      ), put AS (
        INSERT INTO coterie.kv SELECT * FROM writes WHERE value IS NOT NULL
        ON CONFLICT (key) DO UPDATE SET
          value = excluded.value, version = excluded.version, lease = excluded.lease
      ), logged AS (
        INSERT INTO coterie.changes (version, key, value)
        SELECT version, key, value FROM writes
        WHERE EXISTS (SELECT FROM coterie.subscriptions WHERE prefix = ANY (coterie.scopes_of(key)))
          AND (value IS NOT NULL OR key IN (SELECT key FROM deleted))
        RETURNING key
      )
      SELECT o_logged || array_agg(key) INTO o_logged FROM logged;
    END IF;

    -- Raise the fences, and grant and renew the leases.
    IF c_kind && ARRAY[coterie.kind('fence'), coterie.kind('grant'), coterie.kind('renew')] THEN
      FOR at IN v_done[2] + 1 .. v_end[2] LOOP
        CONTINUE WHEN o_codes[c_op[at]] <> 0;
        IF c_kind[at] = coterie.kind('fence') THEN
          INSERT INTO coterie.fences AS f VALUES (c_name[at], c_number[at])
            ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token;
        ELSIF c_kind[at] = coterie.kind('grant') THEN
          o_numbers[c_op[at]] := nextval('coterie.lease');
          INSERT INTO coterie.leases
            VALUES (o_numbers[c_op[at]], c_number[at], clock_timestamp() + c_number[at] * interval '1 us');
        ELSIF c_kind[at] = coterie.kind('renew') THEN
          UPDATE coterie.leases SET ends = clock_timestamp() + ttl_us * interval '1 us'
            WHERE id = c_number[at] AND ends > statement_timestamp();
        END IF;
      END LOOP;
    END IF;
    v_done := v_end;
  END LOOP;

  FOR at IN 1 .. cardinality(p_claims) LOOP
    o_claims[at] := coterie.claim_runs(p_claims[at]::jsonb);
    p_relaxed := p_relaxed AND json_array_length(o_claims[at]::json -> 'runs') = 0;
  END LOOP;
  IF p_relaxed OR 0 <> ALL (o_codes) THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;

  PERFORM coterie.record_answer(p_session, p_batch, o_codes, o_numbers);
  -- The server sends a response before it commits. A frozen node could block a large one, and keep its locks.
  IF pg_column_size(o_claims) > 8000 THEN
    COMMIT;
  END IF;
END $body$;


-- `apply` for a batch that has only claims, as on a node that was idle.
CREATE PROCEDURE coterie.apply_claims(
  p_session text, p_batch bigint, p_relaxed boolean, p_claims text[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[], INOUT o_logged text[], INOUT o_claims text[]
) LANGUAGE plpgsql AS $body$
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  o_codes := array_fill(0::bigint, ARRAY[cardinality(p_claims)]);
  o_numbers := o_codes;
  FOR at IN 1 .. cardinality(p_claims) LOOP
    o_claims[at] := coterie.claim_runs(p_claims[at]::jsonb);
    p_relaxed := p_relaxed AND json_array_length(o_claims[at]::json -> 'runs') = 0;
  END LOOP;
  IF p_relaxed THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;

  PERFORM coterie.record_answer(p_session, p_batch, o_codes, o_numbers);
  IF pg_column_size(o_claims) > 8000 THEN  -- As in `apply`.
    COMMIT;
  END IF;
END $body$;


-- Runs one commit inside an application's transaction: see hosting.py.
CREATE FUNCTION coterie.apply_within(
  p_session text, p_batch bigint, p_wait boolean, p_relaxed boolean, p_ends int[],
  c_op int[], c_kind int[], c_name text[], c_number bigint[], c_end text[],
  w_op int[], w_key text[], w_value bytea[], w_lease bigint[], w_row text[], p_claims text[]
) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_synchronous text := current_setting('synchronous_commit');
  v_codes bigint[];
  v_numbers bigint[];
  v_logged text[];
  v_claims text[];
BEGIN
  CALL coterie.apply(p_session, p_batch, p_wait, p_relaxed, p_ends, c_op, c_kind, c_name, c_number, c_end,
    w_op, w_key, w_value, w_lease, w_row, p_claims, v_codes, v_numbers, v_logged, v_claims);
  IF v_codes[1] <> 0 THEN
    -- Raising an error releases the locks immediately.
    RAISE 'the commit is refused' USING ERRCODE = 'CT003', DETAIL = v_codes[1] || ' ' || v_numbers[1];
  END IF;
  -- The application has written something, even if `apply` has not.
  PERFORM set_config('synchronous_commit', v_synchronous, true);
  PERFORM coterie.configure_transaction();
END $body$;


-- Returns a key whose version is not the expected one, or else any of the keys, and the latest version. A
-- single statement sees a state that really existed, so a commit that only checks needs no locks.
CREATE FUNCTION coterie.check_versions(
  p_keys text[], p_versions bigint[],
  OUT o_key text, OUT o_found bigint, OUT o_expected bigint, OUT o_last bigint
) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
BEGIN
  SELECT c.key, coalesce(k.version, 0), c.version, (SELECT last_value FROM coterie.version)
    INTO o_key, o_found, o_expected, o_last
    FROM unnest(p_keys, p_versions) AS c (key, version)
      LEFT JOIN LATERAL (SELECT version FROM coterie.entries WHERE key = c.key LIMIT 1) k ON true
    ORDER BY coalesce(k.version, 0) = c.version LIMIT 1;
END $body$;


-- Deletes a lease and its entries. With `p_due`, it does so only if the lease has not been renewed.
CREATE PROCEDURE coterie.end_lease(p_lease bigint, p_due boolean) LANGUAGE plpgsql AS $body$
DECLARE
  v_keys text[];
  v_version bigint;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  PERFORM coterie.resume();
  LOOP
    SELECT coalesce(array_agg(key), '{}') INTO v_keys FROM coterie.entries
      WHERE lease = p_lease AND lease <> 0;
    BEGIN
      PERFORM coterie.take(array_agg(id), array_agg(exclusive)) FROM (
        SELECT coterie.lock_id('lease', p_lease::text) AS id, true AS exclusive
        UNION ALL
        SELECT unnest(coterie.locks_of_write(key)), unnest('{true, false, false}'::boolean[])
        FROM unnest(v_keys) AS k (key)
      ) AS locks;
      IF p_due AND EXISTS (SELECT FROM coterie.leases WHERE id = p_lease AND ends > clock_timestamp()) THEN
        RETURN;
      END IF;
      IF NOT EXISTS (
        SELECT FROM coterie.entries WHERE lease = p_lease AND lease <> 0 AND key <> ALL (v_keys)
      ) THEN
        DELETE FROM coterie.leases WHERE id = p_lease;
        v_version := nextval('coterie.version');
        WITH gone AS (
          DELETE FROM coterie.kv WHERE lease = p_lease AND lease <> 0 RETURNING key
        ), runs AS (
          DELETE FROM coterie.run_rows WHERE lease = p_lease AND lease <> 0 RETURNING key
        )
        INSERT INTO coterie.changes (version, key)
          SELECT v_version, key FROM (TABLE gone UNION ALL TABLE runs) AS keys
          WHERE EXISTS (SELECT FROM coterie.subscriptions WHERE prefix = ANY (coterie.scopes_of(key)));
        RETURN;
      END IF;
      -- The lease has gained a key, whose lock must be taken in order. The error releases all locks.
      RAISE EXCEPTION 'again' USING ERRCODE = 'CT002';
    EXCEPTION WHEN SQLSTATE 'CT002' THEN
      NULL;
    END;
  END LOOP;
END $body$;
