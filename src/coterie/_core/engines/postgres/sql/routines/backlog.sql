-- The view by which an autoscaler counts work, also while no node is running.


-- Returns whether the encoded `Controls` of runs/controls.py pause a queue. They are a MessagePack map that
-- omits its defaults, so after one byte for its size, it begins with `all_paused` or else with `paused`.
CREATE FUNCTION coterie.is_paused(p_controls bytea, p_queue text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE STRICT AS $body$
DECLARE
  v_at int := 8;  -- The offset of the array of names.
  v_count int;
  v_size int;
BEGIN
  IF substr(p_controls, 2, 11) = '\xaa'::bytea || 'all_paused'::bytea THEN
    RETURN true;
  ELSIF substr(p_controls, 2, 7) <> '\xa6'::bytea || 'paused'::bytea THEN
    RETURN false;
  END IF;
  IF get_byte(p_controls, v_at) = 220 THEN  -- An array of 16 or more.
    v_count := get_byte(p_controls, v_at + 1) * 256 + get_byte(p_controls, v_at + 2);
    v_at := v_at + 3;
  ELSE
    v_count := get_byte(p_controls, v_at) & 15;
    v_at := v_at + 1;
  END IF;
  FOR v_number IN 1..v_count LOOP
    IF get_byte(p_controls, v_at) = 217 THEN  -- A string of 32 to 255 bytes.
      v_size := get_byte(p_controls, v_at + 1);
      v_at := v_at + 2;
    ELSE
      v_size := get_byte(p_controls, v_at) & 31;
      v_at := v_at + 1;
    END IF;
    IF substr(p_controls, v_at + 1, v_size) = convert_to(p_queue, 'UTF8') THEN
      RETURN true;
    END IF;
    v_at := v_at + v_size;
  END LOOP;
  RETURN false;
END $body$;


-- For users: see docs/how-to/deployment/autoscaling.md. Each branch of the union reads its own index.
CREATE VIEW coterie.backlog AS
  SELECT app, queue, sum(runs)::bigint AS runs
  FROM (
    SELECT app, coalesce(nullif(queue, '.schedules'), 'default') AS queue, is_running, count(*) AS runs
    FROM (
      SELECT app, queue, status = 'running' AS is_running FROM coterie.run_rows
      WHERE status IN ('queued', 'running') AND created IS NOT NULL
      UNION ALL
      SELECT app, queue, false FROM coterie.run_rows
      WHERE due_at <= date_part('epoch', now()) AND status IN ('scheduled', 'retrying', 'waiting')
    ) AS work
    GROUP BY 1, 2, 3
  ) AS counted
  WHERE is_running OR NOT EXISTS (
    SELECT FROM coterie.kv WHERE key = app || '/controls/queues' AND coterie.is_paused(value, queue)
  )
  GROUP BY app, queue;
