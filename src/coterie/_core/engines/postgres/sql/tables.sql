-- The tables of Coterie's PostgreSQL engine. The functions and procedures are in routines/.
--
-- The engine loads these files itself when it finds no schema. To load them by hand:
--
--     cat tables.sql routines/*.sql | psql --single-transaction --set ON_ERROR_STOP=1 DATABASE
--
-- For a schema with another name, the engine replaces each occurrence of the lower-case name below.

-- CREATE SCHEMA IF NOT EXISTS would need the CREATE privilege even if the schema exists.
DO $body$ BEGIN
  IF to_regnamespace('coterie') IS NULL THEN
    CREATE SCHEMA coterie;
  END IF;
END $body$;

-- The two numbers are FORMAT and ROUTINES_REVISION in scripts.py.
CREATE TABLE coterie.meta (
  one boolean PRIMARY KEY DEFAULT true CHECK (one),
  format int NOT NULL,
  routines int NOT NULL DEFAULT 0
);
INSERT INTO coterie.meta VALUES (true, 10, 9);


-- Sessions: the recorded response of each batch of writes. See record_answer in routines/common.sql.

CREATE TABLE coterie.sessions (
  id text COLLATE "C" PRIMARY KEY,
  opened timestamptz NOT NULL
);

CREATE TABLE coterie.answers (
  session text COLLATE "C",
  batch bigint,
  codes bigint[],
  numbers bigint[],
  PRIMARY KEY (session, batch)
);


-- The Log: topics, their partitions, and their records.

CREATE TABLE coterie.topics (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  name text COLLATE "C" NOT NULL UNIQUE,
  partitions int NOT NULL
);

CREATE TABLE coterie.partitions (
  topic bigint,
  partition int,
  first bigint NOT NULL,
  PRIMARY KEY (topic, partition)
);

CREATE TABLE coterie.records (
  topic bigint,
  partition int,
  number bigint,
  time double precision NOT NULL,
  record bytea NOT NULL,
  PRIMARY KEY (topic, partition, number)
);

-- A column for `next` would be updated by each append, and a backup keeps all versions of a row.
-- `xmin` is the transaction of the last append.
CREATE VIEW coterie.bounds AS
  SELECT topic, partition, first, coalesce(last.number + 1, first) AS next, last.xmin
  FROM coterie.partitions p
  LEFT JOIN LATERAL (
    SELECT number, r.xmin FROM coterie.records r
    WHERE r.topic = p.topic AND r.partition = p.partition AND number >= first
    ORDER BY number DESC LIMIT 1
  ) last ON true;


-- The Store: keys and values, fencing tokens, and leases.

CREATE SEQUENCE coterie.version;
SELECT nextval('coterie.version');  -- From now on, the sequence's last value is one that was given out.
CREATE SEQUENCE coterie.lease;

CREATE TABLE coterie.kv (
  key text COLLATE "C" PRIMARY KEY,
  value bytea NOT NULL,
  version bigint NOT NULL,
  lease bigint NOT NULL
) WITH (fillfactor = 90);
CREATE INDEX kv_lease ON coterie.kv (lease) WHERE lease <> 0;

CREATE TABLE coterie.fences (
  name text COLLATE "C" PRIMARY KEY,
  token bigint NOT NULL
) WITH (fillfactor = 50);

-- A backup keeps the row of each renewal. With `ends` in the key, `statement_timestamp` skips the old ones.
CREATE TABLE coterie.leases (
  id bigint,
  ttl_us bigint NOT NULL,
  ends timestamptz,
  PRIMARY KEY (id, ends)
);
CREATE INDEX leases_ends ON coterie.leases (ends);

-- When the server was started, once `resume` has seen that. A crash or a promotion empties it.
CREATE UNLOGGED TABLE coterie.started (
  one boolean PRIMARY KEY DEFAULT true CHECK (one),
  at timestamptz NOT NULL
);


-- Watches. A crash of the server empties these four tables, and a promoted standby has them empty, which is
-- how watches notice that they have to begin again.

CREATE UNLOGGED TABLE coterie.subscriptions (
  prefix text COLLATE "C" PRIMARY KEY,
  id bigint NOT NULL,
  ends timestamptz NOT NULL
);

CREATE UNLOGGED TABLE coterie.changes (
  xid xid8 NOT NULL DEFAULT pg_current_xact_id(),
  version bigint NOT NULL,
  key text COLLATE "C" NOT NULL,
  value bytea
);
CREATE INDEX changes_xid ON coterie.changes (xid);

CREATE UNLOGGED TABLE coterie.marks (
  at timestamptz PRIMARY KEY,
  seen pg_snapshot NOT NULL,
  pruned boolean NOT NULL DEFAULT false
);

CREATE UNLOGGED TABLE coterie.epoch (
  one boolean PRIMARY KEY DEFAULT true CHECK (one),
  id uuid NOT NULL DEFAULT gen_random_uuid()
);


-- Runs: one row for each call of a task or workflow. `RunColumns` in ports/run_table.py explains the columns.

-- By default, autovacuum waits until a fifth of the table has changed. With a million finished runs, claims
-- would then step over 200,000 dead index entries.
CREATE TABLE coterie.run_rows (
  version bigint NOT NULL,
  lease bigint NOT NULL,
  sort_at float8,
  created float8,
  began float8,
  ended float8,
  wake_at float8,
  due_at float8,
  deadline float8,
  task_version int NOT NULL,
  rank int,
  attempts int,
  inputs int,
  failed_inputs int,
  has_slot boolean,
  key text COLLATE "C" PRIMARY KEY,
  app text COLLATE "C" NOT NULL,
  task text COLLATE "C" NOT NULL,
  id text NOT NULL,
  status text COLLATE "C" NOT NULL,
  ready text COLLATE "C",
  queue text COLLATE "C",
  queue_key text COLLATE "C",
  lender text COLLATE "C",
  owner text COLLATE "C",
  batch text COLLATE "C",
  error_type text,
  error_message text,
  attributes jsonb,
  arguments jsonb,
  note bytea NOT NULL DEFAULT '',
  record bytea NOT NULL
) WITH (
  fillfactor = 90,
  vacuum_index_cleanup = on,
  autovacuum_vacuum_scale_factor = 0.005,
  autovacuum_vacuum_threshold = 5000,
  autovacuum_analyze_scale_factor = 0.05,
  autovacuum_analyze_threshold = 1000
);

-- Each index is partial, so that a query can use only the one that was made for it, even with a plan from
-- when the table was empty. A step of a workflow changes no indexed column, and so writes to no index.
CREATE INDEX run_rows_ready ON coterie.run_rows (app, ready, rank, queue_key, sort_at)
  WHERE ready IS NOT NULL;
CREATE INDEX run_rows_due ON coterie.run_rows (app, due_at, key) WHERE due_at IS NOT NULL;
CREATE INDEX run_rows_owner ON coterie.run_rows (app, owner) WHERE owner IS NOT NULL;
CREATE INDEX run_rows_slot ON coterie.run_rows (app, queue, queue_key) WHERE has_slot;
CREATE INDEX run_rows_lender ON coterie.run_rows (lender) WHERE lender IS NOT NULL;
CREATE INDEX run_rows_status ON coterie.run_rows (status, app, task, created) INCLUDE (queue, ended)
  WHERE created IS NOT NULL;
CREATE INDEX run_rows_lease ON coterie.run_rows (lease) WHERE lease <> 0;
CREATE INDEX run_rows_batch ON coterie.run_rows (app, batch) WHERE batch IS NOT NULL;
CREATE INDEX run_rows_attributes ON coterie.run_rows USING gin (attributes jsonb_path_ops)
  WHERE attributes IS NOT NULL;

-- The keys whose queued runs are set aside: see routines/full_keys.sql.
CREATE TABLE coterie.full_keys (
  holder text COLLATE "C",
  ready text COLLATE "C",
  rank int,
  queue_key text COLLATE "C",
  app text COLLATE "C" NOT NULL,
  queue text COLLATE "C" NOT NULL,
  slots int NOT NULL,
  PRIMARY KEY (holder, ready, rank, queue_key)
) WITH (vacuum_index_cleanup = on, autovacuum_vacuum_scale_factor = 0.005);
CREATE INDEX full_keys_turn ON coterie.full_keys (app, queue, slots, ready, rank, queue_key);

-- When to look at the rate of a key again: see routines/key_limits.sql.
CREATE TABLE coterie.key_timers (
  app text COLLATE "C",
  queue text COLLATE "C",
  queue_key text COLLATE "C",
  has_own_rate boolean NOT NULL,
  due_at float8 NOT NULL,
  PRIMARY KEY (app, queue, queue_key)
) WITH (vacuum_index_cleanup = on, autovacuum_vacuum_scale_factor = 0.005);
CREATE INDEX key_timers_due ON coterie.key_timers (app, queue, has_own_rate, due_at);

-- All entries of the Store.
CREATE VIEW coterie.entries AS
  SELECT key, value, version, lease FROM coterie.kv
  UNION ALL
  SELECT key, note || record, version, lease FROM coterie.run_rows;

-- For users: see docs/reference/run-states.md. The subquery makes it read-only.
CREATE VIEW coterie.runs AS
  SELECT app, task, task_version AS version, id, queue, status,
    to_timestamp(created) AS created_at, to_timestamp(wake_at) AS wakes_at,
    to_timestamp(began) AS began_at, to_timestamp(ended) AS ended_at,
    attempts, error_type, error_message, attributes, arguments
  FROM (SELECT * FROM coterie.run_rows WHERE created IS NOT NULL) AS run_rows;

-- Later columns come after the view, whose `*` would otherwise make a new schema differ from a migrated one.
ALTER TABLE coterie.run_rows ADD COLUMN has_parent boolean;
