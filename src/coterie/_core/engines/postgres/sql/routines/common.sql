-- What the routines of the Store, of runs and of the Log share.
--
-- A prefix says what a name is: p_ is a parameter, o_ an output, io_ both, and v_ a variable.
--
-- The procedures need READ COMMITTED, in which each statement sees everything committed before it began, so
-- that a check sees the latest state once its lock is held. If the database has a stricter default, a
-- procedure begins by restarting its transaction. A function could not do that for it.


-- Applies the settings that every writing routine needs. They last only until the end of the transaction.
CREATE FUNCTION coterie.configure_transaction() RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_ignored text;  -- An assignment is cheaper than PERFORM.
BEGIN
  -- Every statement can use an index. A plan that was cached while a table was small would otherwise scan
  -- the whole table until the next ANALYZE.
  v_ignored := set_config('enable_seqscan', 'off', true);
  -- The penalty for sequential scans raises the estimated costs enough to trigger the JIT.
  v_ignored := set_config('jit', 'off', true);
  v_ignored := set_config('plan_cache_mode', 'force_generic_plan', true);
  -- Never acknowledge a write that is not on disk.
  IF current_setting('synchronous_commit') = 'off' THEN
    v_ignored := set_config('synchronous_commit', 'on', true);
  END IF;
  -- The node may have given up. If it is still waiting, it retries.
  IF current_setting('lock_timeout') = '0' THEN
    v_ignored := set_config('lock_timeout', '1s', true);
  END IF;
END $body$;


-- Returns the id of an advisory lock. A hash collision is harmless: two commits merely wait for each other.
CREATE FUNCTION coterie.lock_id(p_kind text, p_name text) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $body$
  SELECT hashtextextended('coterie' || p_kind || p_name, 7)
$body$;


-- The last step of every batch, which makes it apply exactly once. Each batch has a number within its
-- session, under which this records its response. If the response is lost and the batch is resent, it finds
-- its number taken and rolls back with SQLSTATE CT001. The client then reads the recorded response.
-- A session that was opened before a restore is rejected in the same way: see session.py.
CREATE FUNCTION coterie.record_answer(
  p_session text, p_batch bigint, p_codes bigint[], p_numbers bigint[]
) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO coterie.answers
    SELECT id, p_batch, p_codes, p_numbers FROM coterie.sessions
    WHERE id = p_session AND split_part(id, '/', 2) IN ('', tableoid::text) FOR KEY SHARE
    ON CONFLICT DO NOTHING;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'batch % of % was applied before', p_batch, p_session USING ERRCODE = 'CT001';
  END IF;
END $body$;


-- Deletes a session, and all abandoned ones. It deletes their responses explicitly, because a foreign key
-- would make each batch 20% more expensive.
CREATE FUNCTION coterie.end_session(p_id text) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_id text;
BEGIN
  FOR v_id IN
    DELETE FROM coterie.sessions WHERE id = p_id OR opened < now() - interval '1 day' RETURNING id
  LOOP
    DELETE FROM coterie.answers WHERE session = v_id;
  END LOOP;
END $body$;
