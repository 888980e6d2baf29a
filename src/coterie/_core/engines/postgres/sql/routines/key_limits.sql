-- The limits of single keys, and the rate of each key. runs/key_limits.py and runs/admission.py have the rules,
-- and runs/keys.py has the names of the entries.
--
-- A key that is paused, is at its rate, or is at a limit of its own is *closed*: its runs are set aside as in
-- full_keys.sql, with rows that no limit of the queue reaches. Those rows say 0 again when a holder frees its
-- slot, when the key's limits change, or when its row in `key_timers` is due. So such keys cost a claim nothing.


-- Returns the value of `full_keys.slots` for a closed key.
CREATE FUNCTION coterie.closed_slots() RETURNS int LANGUAGE sql IMMUTABLE AS $body$
  SELECT 1000000
$body$;


-- Returns the time by which claims count rates. A test cluster may have skipped ahead of the server.
CREATE FUNCTION coterie.claim_time() RETURNS float8 LANGUAGE sql AS $body$
  SELECT date_part('epoch', clock_timestamp())
    + coalesce(nullif(current_setting('coterie.skipped_s', true), '')::float8, 0)
$body$;


-- Returns the prefix of a queue's entries for single keys: `limits/<key>` and `unseen/<key>` follow.
CREATE FUNCTION coterie.keys_prefix(p_app text, p_queue text) RETURNS text LANGUAGE sql IMMUTABLE AS $body$
  SELECT p_app || '/runs/keys/' || p_queue || '/'
$body$;


-- Returns the key of the entry that says how much of its rate a key has used.
CREATE FUNCTION coterie.starts_entry(p_app text, p_queue text, p_key text) RETURNS text
LANGUAGE sql IMMUTABLE AS $body$
  SELECT p_app || '/runs/starts/' || p_queue || '/' || p_key
$body$;


-- Returns whether a key of the queue has limits of its own, or has just lost them.
CREATE FUNCTION coterie.has_key_limits(p_app text, p_queue text) RETURNS boolean LANGUAGE plpgsql AS $body$
DECLARE
  v_prefix text COLLATE "C" := coterie.keys_prefix(p_app, p_queue);
BEGIN
  PERFORM FROM coterie.kv WHERE key > v_prefix AND key < v_prefix || '~' ORDER BY key LIMIT 1;
  RETURN FOUND;
END $body$;


-- Returns the limits in force for one key.
--
-- o_slots       is NULL if the key may have any number.
-- o_interval_s  is NULL if it has no rate. Otherwise `o_due` is as for `limit_rate`.
-- o_starts      says how many runs the pause and the rate let begin now, or is NULL for any number.
CREATE FUNCTION coterie.limits_of_key(
  p_app text, p_queue jsonb, p_key text,
  OUT o_own jsonb, OUT o_slots int, OUT o_interval_s float8, OUT o_burst int, OUT o_due float8, OUT o_starts int
) LANGUAGE plpgsql AS $body$
DECLARE
  v_queue text := p_queue ->> 'queue';
  v_per_s float8;
  v_used jsonb;
BEGIN
  o_own := coalesce((
    SELECT convert_from(value, 'UTF8')::jsonb FROM coterie.kv
    WHERE key = coterie.keys_prefix(p_app, v_queue) || 'limits/' || p_key), '{}');
  o_slots := coalesce(o_own ->> 'concurrency', p_queue ->> 'per_key');
  v_per_s := coalesce(o_own ->> 'per_s', p_queue ->> 'per_key_per_s');
  IF v_per_s IS NOT NULL THEN
    o_interval_s := 1 / v_per_s;
    o_burst := greatest(1, round(v_per_s));
    SELECT convert_from(value, 'UTF8')::jsonb INTO v_used FROM coterie.kv
      WHERE key = coterie.starts_entry(p_app, v_queue, p_key);
    o_due := coalesce(
      (v_used ->> 'at')::float8 + least((v_used ->> 'units')::float8, o_burst) * o_interval_s, 0);
    SELECT io_due, io_most INTO o_due, o_starts FROM coterie.limit_rate(o_interval_s, o_burst, o_due, o_burst);
  END IF;
  IF o_own ? 'paused' THEN
    o_starts := 0;
  END IF;
END $body$;


-- Records that a claim has visited a key that has a rate, and has taken `p_runs` of its runs. The other
-- parameters are from `limits_of_key`. The key's timer is due when the next run may begin, if none may now.
-- Otherwise it is due when the record can be deleted.
CREATE FUNCTION coterie.count_starts(
  p_app text, p_queue text, p_key text, p_runs int,
  p_has_own_rate boolean, p_interval_s float8, p_burst int, p_due float8, p_starts int
) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_time float8 := coterie.claim_time();
  v_due float8 := p_due + p_runs * p_interval_s;
  v_timer float8 := CASE WHEN p_runs < p_starts THEN v_due ELSE v_due - (p_burst - 1) * p_interval_s END;
BEGIN
  IF p_runs > 0 THEN
    INSERT INTO coterie.kv VALUES (
        coterie.starts_entry(p_app, p_queue, p_key),
        convert_to(jsonb_build_object('at', v_time, 'units', (v_due - v_time) / p_interval_s)::text, 'UTF8'),
        nextval('coterie.version'), 0)
      ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = excluded.version, lease = 0;
  END IF;
  INSERT INTO coterie.key_timers AS t VALUES (p_app, p_queue, p_key, p_has_own_rate, v_timer)
    ON CONFLICT ON CONSTRAINT key_timers_pkey DO UPDATE SET has_own_rate = p_has_own_rate, due_at = v_timer
    WHERE t.due_at > v_timer + 1e-4 OR t.has_own_rate <> p_has_own_rate;
END $body$;


-- Makes claims visit a key again.
CREATE FUNCTION coterie.reopen_key(p_app text, p_queue text, p_key text) RETURNS void
LANGUAGE plpgsql AS $body$
BEGIN
  UPDATE coterie.full_keys SET slots = 0
    WHERE holder = coterie.keys_prefix(p_app, p_queue) || p_key AND slots > 0;
END $body$;


-- Reopens up to `p_most` keys whose limits have changed, and as many whose timers are due. Returns whether
-- there were any. The caller holds the queue's lock.
CREATE FUNCTION coterie.reopen_closed_keys(p_app text, p_queue jsonb, p_most int) RETURNS boolean
LANGUAGE plpgsql AS $body$
DECLARE
  v_queue text := p_queue ->> 'queue';
  v_unseen text COLLATE "C" := coterie.keys_prefix(p_app, v_queue) || 'unseen/';
  v_time float8 := coterie.claim_time();
  v_per_s float8 := p_queue ->> 'per_key_per_s';
  -- A later timer was set under a lower rate.
  v_horizon float8 := v_time + coalesce(greatest(1, round(v_per_s)) / v_per_s, 0) + 1;
  v_has_any boolean := false;
  v_key text COLLATE "C";
  v_limits record;
BEGIN
  FOR v_key IN
    DELETE FROM coterie.kv WHERE key = ANY (ARRAY(
      SELECT key FROM coterie.kv WHERE key > v_unseen AND key < rtrim(v_unseen, '/') || '0'
      ORDER BY key LIMIT p_most FOR UPDATE SKIP LOCKED))
    RETURNING substr(key, length(v_unseen) + 1)
  LOOP
    v_has_any := true;
    PERFORM coterie.reopen_key(p_app, v_queue, v_key);
    UPDATE coterie.full_keys SET slots = 0 WHERE ctid = ANY (ARRAY(
      SELECT ctid FROM coterie.full_keys WHERE holder = ANY (ARRAY(
        SELECT key FROM coterie.run_rows
        WHERE app = p_app AND queue = v_queue AND queue_key = v_key AND has_slot))
      FOR UPDATE SKIP LOCKED));  -- The commit that has locked a row is freeing that slot.
  END LOOP;

  FOR v_key IN
    (SELECT queue_key FROM unnest('{false, true}'::boolean[]) own, LATERAL (
      SELECT queue_key FROM coterie.key_timers
      WHERE app = p_app AND queue = v_queue AND has_own_rate = own AND due_at <= v_time
      ORDER BY due_at LIMIT p_most) AS due)
    UNION ALL
    (SELECT queue_key FROM coterie.key_timers
      WHERE app = p_app AND queue = v_queue AND has_own_rate = false AND due_at > v_horizon
      ORDER BY due_at LIMIT p_most)
  LOOP
    v_has_any := true;
    PERFORM coterie.reopen_key(p_app, v_queue, v_key);
    v_limits := coterie.limits_of_key(p_app, p_queue, v_key);
    IF v_limits.o_due > coterie.claim_time() THEN
      UPDATE coterie.key_timers SET due_at = v_limits.o_due, has_own_rate = v_limits.o_own ? 'per_s'
        WHERE app = p_app AND queue = v_queue AND queue_key = v_key;
    ELSE
      DELETE FROM coterie.key_timers WHERE app = p_app AND queue = v_queue AND queue_key = v_key;
      DELETE FROM coterie.kv WHERE key = coterie.starts_entry(p_app, v_queue, v_key) AND lease = 0;
    END IF;
  END LOOP;
  RETURN v_has_any;
END $body$;


-- Returns in how many seconds the next timer of a queue's keys is due, or NULL.
CREATE FUNCTION coterie.next_key_timer_s(p_app text, p_queue text) RETURNS float8 LANGUAGE plpgsql AS $body$
BEGIN
  RETURN (
    SELECT min(due_at) FROM unnest('{false, true}'::boolean[]) own, LATERAL (
      SELECT due_at FROM coterie.key_timers WHERE app = p_app AND queue = p_queue AND has_own_rate = own
      ORDER BY due_at LIMIT 1) AS first
  ) - coterie.claim_time();
END $body$;
