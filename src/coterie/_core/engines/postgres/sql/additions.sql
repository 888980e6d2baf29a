-- What `coterie migrate` adds to the tables of any earlier release. tables.sql must have the same.
--
-- Each statement runs by itself while nodes are working, and runs again after an interruption. So write only:
--
--     ALTER TABLE coterie.run_rows ADD COLUMN IF NOT EXISTS name type;
--     CREATE TABLE IF NOT EXISTS coterie.name (...);
--     CREATE INDEX CONCURRENTLY IF NOT EXISTS name ON coterie.run_rows (...);
--
-- The index of a new table needs no CONCURRENTLY, which would wait for all open transactions.
-- Never delete a statement: an upgrade may skip releases.

CREATE TABLE IF NOT EXISTS coterie.full_keys (
  holder text COLLATE "C",
  ready text COLLATE "C",
  rank int,
  queue_key text COLLATE "C",
  app text COLLATE "C" NOT NULL,
  queue text COLLATE "C" NOT NULL,
  slots int NOT NULL,
  PRIMARY KEY (holder, ready, rank, queue_key)
) WITH (vacuum_index_cleanup = on, autovacuum_vacuum_scale_factor = 0.005);
CREATE INDEX IF NOT EXISTS full_keys_turn ON coterie.full_keys (app, queue, slots, ready, rank, queue_key);

ALTER TABLE coterie.run_rows ADD COLUMN IF NOT EXISTS has_parent boolean;

CREATE TABLE IF NOT EXISTS coterie.key_timers (
  app text COLLATE "C",
  queue text COLLATE "C",
  queue_key text COLLATE "C",
  has_own_rate boolean NOT NULL,
  due_at float8 NOT NULL,
  PRIMARY KEY (app, queue, queue_key)
) WITH (vacuum_index_cleanup = on, autovacuum_vacuum_scale_factor = 0.005);
CREATE INDEX IF NOT EXISTS key_timers_due ON coterie.key_timers (app, queue, has_own_rate, due_at);
CREATE INDEX CONCURRENTLY IF NOT EXISTS run_rows_lender ON coterie.run_rows (lender) WHERE lender IS NOT NULL;
