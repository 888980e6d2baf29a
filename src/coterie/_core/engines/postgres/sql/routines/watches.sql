-- Subscriptions, and the poll. See changes.py and poller.py.
--
-- As a plain statement, a poll would be planned anew each time, which takes four times as long as running it.
-- The functions are STABLE, so all of their statements see the snapshot of the query that calls them.


-- Returns the prefixes whose subscriptions cover a key, as `_scope_of` in changes.py chooses them. A write
-- looks these up in the index, so its cost does not depend on how many other runs are watched.
CREATE FUNCTION coterie.scopes_of(p_key text) RETURNS text[] LANGUAGE plpgsql IMMUTABLE AS $body$
DECLARE
  v text[] := string_to_array(p_key, '/');
BEGIN
  RETURN ARRAY['', v[1] || '/', v[1] || '/' || v[2] || '/',
    array_to_string(v[:CASE v[2] WHEN 'topic' THEN 3 ELSE 4 END], '/') || '/'];
END $body$;


-- Makes commits log their changes under a prefix, for some seconds.
CREATE PROCEDURE coterie.subscribe(p_prefix text, p_seconds float) LANGUAGE plpgsql AS $body$
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  UPDATE coterie.subscriptions SET ends = now() + p_seconds * interval '1 s' WHERE prefix = p_prefix;
  IF FOUND THEN
    RETURN;
  END IF;
  -- The lock waits for the commits that have not seen the subscription, and blocks later ones until it is
  -- visible. Each commit under the prefix of a run writes or checks the run's record, so its lock suffices.
  IF p_prefix ~ '^[^/]+/run/[^~/][^/]*/[^/]+/$' THEN
    PERFORM pg_advisory_xact_lock(coterie.lock_id('key', p_prefix));
  ELSE
    PERFORM pg_advisory_xact_lock(coterie.lock_id('root', ''));
  END IF;
  INSERT INTO coterie.subscriptions
    VALUES (p_prefix, pg_current_xact_id()::text::bigint, now() + p_seconds * interval '1 s')
    ON CONFLICT DO NOTHING;
END $body$;


-- A mark records a snapshot and its time. The first node to see that the latest mark is old adds a new one
-- and prunes the change log for all nodes. A mark in the future was made before the clock was set back.
CREATE FUNCTION coterie.is_prunable() RETURNS boolean LANGUAGE plpgsql STABLE AS $body$
BEGIN
  RETURN NOT EXISTS (
    SELECT FROM coterie.marks
    WHERE at BETWEEN now() - interval '10 seconds' AND now() + interval '10 seconds');
END $body$;


-- Returns the server's state, then the changes since the previous poll, and then a range of entries.
--
-- p_seen      is the snapshot of the previous poll, or NULL.
-- p_prefixes  are the prefixes of the watches, and p_scopes the subscriptions to report.
-- p_first     and p_end bound the range of entries. Without p_first, none are read.
-- p_also      is returned as the value of the first row.
CREATE FUNCTION coterie.poll(
  p_seen pg_snapshot, p_prefixes text[], p_scopes text[], p_first text, p_end text, p_also json
) RETURNS TABLE (entry boolean, version bigint, key text, value bytea) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
#variable_conflict use_column
BEGIN
  RETURN QUERY SELECT NULL::boolean, 0::bigint, json_build_object(
    'now', pg_current_snapshot()::text,
    -- Whether changes were pruned that the previous poll had not seen.
    'lost', coalesce((
      SELECT pg_snapshot_xmax(seen) > pg_snapshot_xmax(p_seen)
        OR EXISTS (SELECT FROM pg_snapshot_xip(p_seen) x WHERE pg_visible_in_snapshot(x, seen))
      FROM coterie.marks WHERE pruned ORDER BY at DESC LIMIT 1), false),
    'epoch', (SELECT concat_ws(' ', pg_postmaster_start_time(), tableoid, id) FROM coterie.epoch WHERE one),
    'prunable', coterie.is_prunable(),
    'has_topic_scopes', true,  -- Older nodes subscribe to fewer keys if they see this.
    'subscriptions', (
      SELECT coalesce(json_object_agg(prefix, ARRAY[id, date_part('epoch', ends - now())::int]), '{}')
      FROM coterie.subscriptions WHERE prefix = ANY (p_scopes))
  )::text, convert_to(p_also::text, 'UTF8');

  IF cardinality(p_prefixes) > 0 THEN
    RETURN QUERY SELECT false, version, key, value FROM (
        SELECT * FROM coterie.changes WHERE xid >= pg_snapshot_xmax(p_seen)
        UNION ALL
        SELECT * FROM coterie.changes WHERE xid = ANY (ARRAY(SELECT pg_snapshot_xip(p_seen)))
      ) AS unseen
      WHERE key ^@ ANY (p_prefixes)
      ORDER BY version;
  END IF;

  IF p_first IS NOT NULL THEN
    -- The default sorts after every key. With IS NULL, a cached plan would read the whole table.
    RETURN QUERY SELECT true, version, key, value FROM coterie.entries
      WHERE key >= p_first AND key < coalesce(p_end, repeat(chr(1114111), 1024))
      ORDER BY version;
  END IF;
END $body$;


-- Returns what a client waits for besides changes: records, expired leases, queued runs and timers.
--
-- p_topics  are the ids of the topics that readers are waiting for. Of their partitions, `grown` lists those
--           that the transaction p_since or a later one appended to, and those given in p_new_*.
-- p_apps    are the apps whose runs a node is waiting for.
CREATE FUNCTION coterie.outlook(
  p_topics bigint[], p_since text, p_new_topics bigint[], p_new_partitions int[], p_apps text[]
) RETURNS json LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan
AS $body$
DECLARE
  v_grown json[] := '{}';
  v_deleted bigint[] := '{}';
BEGIN
  IF cardinality(p_topics) > 0 THEN
    v_grown := ARRAY(
      SELECT json_build_array(topic, partition, next) FROM coterie.bounds
      WHERE topic = ANY (p_topics) AND next > first AND (age(xmin) <= age(p_since::xid8::xid)
        OR (topic, partition) IN (SELECT * FROM unnest(p_new_topics, p_new_partitions))));
    v_deleted := ARRAY(
      SELECT unnest(p_topics) EXCEPT SELECT id FROM coterie.topics WHERE id = ANY (p_topics));
  END IF;
  RETURN json_build_object(
    'since', pg_snapshot_xmin(pg_current_snapshot())::text,
    'grown', v_grown,
    'deleted', v_deleted,
    -- A random sample, so that nodes work on different leases when many have expired. Unlike
    -- `clock_timestamp`, `statement_timestamp` can use an index.
    'due', ARRAY(
      SELECT id FROM (
        SELECT id FROM coterie.leases WHERE ends <= statement_timestamp() ORDER BY ends LIMIT 200
      ) AS oldest
      ORDER BY random() LIMIT 20),
    'runs', ARRAY(
      SELECT json_build_array(a, coterie.run_groups(a), coterie.next_due_at(a)) FROM unnest(p_apps) a),
    'next_due_s', (
      SELECT date_part('epoch', min(ends) - statement_timestamp()) FROM coterie.leases
      WHERE ends > statement_timestamp()));
END $body$;
