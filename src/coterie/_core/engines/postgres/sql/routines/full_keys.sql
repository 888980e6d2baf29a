-- Keeps the keys that are at their `per_key` limit out of the way of claims.
--
-- A claim visits the keys of a queue in turn. If it finds many that are full, it *sets aside* their queued
-- runs: it adds 100 to their rank, where no claim looks for keys. In their place, rows of `full_keys` stand
-- for the runs of one key, group and rank. There is one for each `holder`, a run with a slot of the key, and
-- it says how many `slots` the key holds. A claim visits the key only if a row says less than its own limit.
-- So a new limit needs no write, and nodes need not agree on it.
--
-- When a holder frees its slot, its rows say 0. The runs stay where they are, because a claim that serves a
-- key reads both ranks. So a run is moved only once, and the order within a key holds however many of its
-- runs are set aside.
--
-- key_limits.sql closes other keys in the same way.


-- Returns the rank of a run that is set aside. `rank_of` in runs/ready_queues.py stays far below 100.
CREATE FUNCTION coterie.rank_aside(p_rank int) RETURNS int LANGUAGE sql IMMUTABLE AS $body$
  SELECT p_rank + 100
$body$;


-- Returns the values of `slots` in a queue's rows that are below its limit. That is usually none, or only 0.
-- If no key can be closed any more, the rows of closed keys count too.
CREATE FUNCTION coterie.slots_below_limit(p_app text, p_queue jsonb) RETURNS int[] LANGUAGE plpgsql AS $body$
DECLARE
  v_limit int := coalesce((p_queue ->> 'per_key')::int, coterie.closed_slots());
  v_found int[] := '{}';
  v_slots int := -1;
BEGIN
  LOOP
    SELECT slots INTO v_slots FROM coterie.full_keys
      WHERE app = p_app AND queue = p_queue ->> 'queue' AND slots > v_slots
      ORDER BY slots LIMIT 1;
    EXIT WHEN NOT FOUND;
    IF v_slots < v_limit OR (v_slots = coterie.closed_slots() AND NOT p_queue ? 'by_key') THEN
      v_found := v_found || v_slots;
    END IF;
  END LOOP;
  RETURN v_found;
END $body$;


-- Returns the first rank after `p_after` that has runs to visit, or NULL. `p_slots` is `slots_below_limit`.
CREATE FUNCTION coterie.next_rank(p_app text, p_queue text, p_groups text[], p_slots int[], p_after int)
RETURNS int LANGUAGE plpgsql AS $body$
DECLARE
  v_rank int;
BEGIN
  SELECT min(rank) INTO v_rank FROM unnest(p_groups) g, LATERAL (
    SELECT rank FROM coterie.run_rows
    WHERE app = p_app AND ready = g AND rank > p_after AND rank < coterie.rank_aside(0)
    ORDER BY rank LIMIT 1
  ) AS first;
  IF p_slots <> '{}' THEN
    SELECT least(v_rank, min(rank)) INTO v_rank FROM unnest(p_groups) g, unnest(p_slots) s, LATERAL (
      SELECT rank FROM coterie.full_keys
      WHERE app = p_app AND queue = p_queue AND slots = s AND ready = g AND rank > p_after
      ORDER BY rank LIMIT 1
    ) AS first;
  END IF;
  RETURN v_rank;
END $body$;


-- Like `next_rank`, for the first key of a rank that is not before `p_from`.
CREATE FUNCTION coterie.next_key(
  p_app text, p_queue text, p_groups text[], p_slots int[], p_rank int, p_from text
) RETURNS text LANGUAGE plpgsql AS $body$
DECLARE
  v_key text COLLATE "C";
BEGIN
  SELECT min(queue_key) INTO v_key FROM unnest(p_groups) g, LATERAL (
    SELECT queue_key FROM coterie.run_rows
    WHERE app = p_app AND ready = g AND rank = p_rank AND queue_key >= p_from
    ORDER BY queue_key LIMIT 1
  ) AS first;
  IF p_slots <> '{}' THEN
    SELECT least(v_key, min(queue_key)) INTO v_key FROM unnest(p_groups) g, unnest(p_slots) s, LATERAL (
      SELECT queue_key FROM coterie.full_keys
      WHERE app = p_app AND queue = p_queue AND slots = s AND ready = g AND rank = p_rank
        AND queue_key >= p_from
      ORDER BY queue_key LIMIT 1
    ) AS first;
  END IF;
  RETURN v_key;
END $body$;


-- Spares later claims a key that this claim has visited in vain, and returns how many rows that has changed.
-- If the key is full or closed, it sets aside up to `p_most` of its runs. Otherwise it deletes the key's rows
-- that stand for no runs any more. The caller holds the queue's lock.
CREATE FUNCTION coterie.set_aside(
  p_app text, p_queue jsonb, p_groups text[], p_slots int[], p_rank int, p_key text, p_most int
) RETURNS int LANGUAGE plpgsql AS $body$
DECLARE
  v_queue text := p_queue ->> 'queue';
  v_limit int := p_queue ->> 'per_key';
  v_slots int := v_limit;
  v_of_key record;
  v_may_start boolean := true;
  v_holders text[];
  v_is_full boolean;
  v_with_runs text[];
  v_moved int := 0;
  v_deleted int;
BEGIN
  IF p_queue ? 'by_key' THEN
    v_of_key := coterie.limits_of_key(p_app, p_queue, p_key);
    v_limit := v_of_key.o_slots;
    v_may_start := coalesce(v_of_key.o_starts > 0, true);
    IF v_of_key.o_own ? 'concurrency' THEN
      v_slots := coterie.closed_slots();
    END IF;
  END IF;

  -- A commit that frees one of these slots has to wait for this one, so its `reopen_keys` finds the new rows.
  v_holders := ARRAY(
    SELECT key FROM coterie.run_rows s
    WHERE app = p_app AND queue = v_queue AND queue_key = p_key AND has_slot
      AND (SELECT has_slot AND queue_key = p_key FROM coterie.run_rows WHERE key = s.lender) IS NOT true
    LIMIT coalesce(v_limit, 0) FOR SHARE SKIP LOCKED);
  v_is_full := coalesce(cardinality(v_holders) = v_limit, false);
  IF NOT v_is_full AND NOT v_may_start THEN
    v_is_full := true;
    v_holders := ARRAY[coterie.keys_prefix(p_app, v_queue) || p_key];
    v_slots := coterie.closed_slots();
  END IF;

  IF v_is_full THEN
    UPDATE coterie.run_rows SET rank = coterie.rank_aside(p_rank) WHERE key = ANY (ARRAY(
      SELECT key FROM unnest(p_groups) g, LATERAL (
        SELECT key FROM coterie.run_rows
        WHERE app = p_app AND ready = g AND rank = p_rank AND queue_key = p_key
        ORDER BY sort_at LIMIT p_most FOR UPDATE SKIP LOCKED
      ) AS oldest
      LIMIT p_most));
    GET DIAGNOSTICS v_moved = ROW_COUNT;
  END IF;

  v_with_runs := ARRAY(
    SELECT g FROM unnest(p_groups) g, LATERAL (
      SELECT FROM coterie.run_rows
      WHERE app = p_app AND ready = g AND rank = coterie.rank_aside(p_rank) AND queue_key = p_key
      ORDER BY sort_at LIMIT 1
    ) AS first);
  DELETE FROM coterie.full_keys WHERE ctid = ANY (ARRAY(
    SELECT outdated.ctid FROM unnest(p_groups) g, unnest(p_slots) s, LATERAL (
      SELECT ctid FROM coterie.full_keys
      WHERE app = p_app AND queue = v_queue AND slots = s AND ready = g AND rank = p_rank
        AND queue_key = p_key AND (v_is_full OR g <> ALL (v_with_runs))
      FOR UPDATE SKIP LOCKED
    ) AS outdated));
  GET DIAGNOSTICS v_deleted = ROW_COUNT;

  IF v_is_full THEN
    INSERT INTO coterie.full_keys AS f (holder, ready, rank, queue_key, app, queue, slots)
      SELECT holder, g, p_rank, p_key, p_app, v_queue, v_slots
      FROM unnest(v_holders) holder, unnest(v_with_runs) g
      ON CONFLICT ON CONSTRAINT full_keys_pkey DO UPDATE SET slots = v_slots WHERE f.slots <> v_slots;
  END IF;
  RETURN v_moved + v_deleted;
END $body$;


-- Makes claims visit the keys again whose slots these runs have freed. Whatever writes the columns of runs,
-- or deletes them, calls this afterwards. A trigger would do, but adding one has to lock the table.
CREATE FUNCTION coterie.reopen_keys(p_written text[]) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  IF EXISTS (SELECT FROM coterie.full_keys WHERE holder = ANY (p_written)) THEN  -- It rarely does.
    UPDATE coterie.full_keys f SET slots = 0
      WHERE holder = ANY (p_written) AND (
        SELECT has_slot AND queue = f.queue AND queue_key = f.queue_key
        FROM coterie.run_rows WHERE key = f.holder
      ) IS NOT true;
  END IF;
END $body$;
