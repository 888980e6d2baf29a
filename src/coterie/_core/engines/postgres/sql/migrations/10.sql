-- From format 6 to format 10: runs become rows of a table.

ALTER TABLE coterie.meta ADD COLUMN routines int NOT NULL DEFAULT 0;
CREATE TABLE coterie.run_rows (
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
CREATE INDEX run_rows_ready ON coterie.run_rows (app, ready, rank, queue_key, sort_at) WHERE ready IS NOT NULL;
CREATE INDEX run_rows_due ON coterie.run_rows (app, due_at, key) WHERE due_at IS NOT NULL;
CREATE INDEX run_rows_owner ON coterie.run_rows (app, owner) WHERE owner IS NOT NULL;
CREATE INDEX run_rows_slot ON coterie.run_rows (app, queue, queue_key) WHERE has_slot;
CREATE INDEX run_rows_status ON coterie.run_rows (status, app, task, created) INCLUDE (queue, ended)
  WHERE created IS NOT NULL;
CREATE INDEX run_rows_lease ON coterie.run_rows (lease) WHERE lease <> 0;
CREATE INDEX run_rows_batch ON coterie.run_rows (app, batch) WHERE batch IS NOT NULL;
CREATE INDEX run_rows_attributes ON coterie.run_rows USING gin (attributes jsonb_path_ops)
  WHERE attributes IS NOT NULL;

-- All entries of the Store.
CREATE VIEW coterie.entries AS SELECT key, value, version, lease FROM coterie.kv
  UNION ALL SELECT key, note || record, version, lease FROM coterie.run_rows;

-- For users: see docs/run-states.md. The subquery makes it read-only.
CREATE VIEW coterie.runs AS SELECT app, task, task_version AS version, id, queue, status,
    to_timestamp(created) AS created_at, to_timestamp(wake_at) AS wakes_at,
    to_timestamp(began) AS began_at, to_timestamp(ended) AS ended_at,
    attempts, error_type, error_message, attributes, arguments
  FROM (SELECT * FROM coterie.run_rows WHERE created IS NOT NULL) AS run_rows;

-- The migration of the app's data converts these records, and fills in their columns.
WITH moved AS (DELETE FROM coterie.kv WHERE key ~ '^[^/]+/run/[^/~][^/]*/[^/]+/$' RETURNING *)
INSERT INTO coterie.run_rows (key, record, version, lease, app, task, id, task_version, status)
  SELECT key, value, version, lease, split_part(key, '/', 1), split_part(key, '/', 3), '', 1, '' FROM moved;
ANALYZE coterie.kv, coterie.run_rows;
