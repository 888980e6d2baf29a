"""The engine's SQL schema: the parts that the store and the log share, and the log's functions.

Each batch has a number within its session, and the server records the batch's response under that number. If
the response is lost and the batch is resent, it finds its number already recorded and rolls back with
SQLSTATE CT001. The client then reads the recorded response instead, so the batch is applied exactly once.
"""

from __future__ import annotations

from .run_functions import RUN_TABLES
from .store_functions import BEGIN, STORE, STORE_TABLES

__all__ = ["FORMAT", "ROUTINES", "ROUTINES_REVISION", "SCHEMA"]

FORMAT = 10
"""The format version of the tables and functions. A new one needs an entry in `migrations.py`."""
ROUTINES_REVISION = 1
"""Raise this to change the body of a function or procedure in a patch release. Nodes accept any revision."""

_TABLES = """
CREATE TABLE @.meta (one boolean PRIMARY KEY DEFAULT true CHECK (one), format int NOT NULL,
  routines int NOT NULL DEFAULT 0);
CREATE TABLE @.sessions (id text COLLATE "C" PRIMARY KEY, opened timestamptz NOT NULL);
CREATE TABLE @.answers (session text COLLATE "C", batch bigint, codes bigint[], numbers bigint[],
  PRIMARY KEY (session, batch));
CREATE TABLE @.topics (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  name text COLLATE "C" NOT NULL UNIQUE, partitions int NOT NULL);
CREATE TABLE @.partitions (topic bigint, partition int, first bigint NOT NULL,
  PRIMARY KEY (topic, partition));
CREATE TABLE @.records (topic bigint, partition int, number bigint, time double precision NOT NULL,
  record bytea NOT NULL, PRIMARY KEY (topic, partition, number));
-- A column for `next` would be updated by each append, and a backup keeps all versions of a row.
-- `xmin` is the transaction of the last append.
CREATE VIEW @.bounds AS SELECT topic, partition, first, coalesce(last.number + 1, first) AS next, last.xmin
  FROM @.partitions p LEFT JOIN LATERAL (SELECT number, r.xmin FROM @.records r
    WHERE r.topic = p.topic AND r.partition = p.partition AND number >= first ORDER BY number DESC LIMIT 1
  ) last ON true;
INSERT INTO @.meta VALUES (true, {format}, {routines});
"""

# Settings that the writing functions apply to their own transaction:
# - `synchronous_commit = off` would acknowledge writes that are not on disk, so it is overridden.
# - Lock waits time out, in case the node has given up. A node that is still waiting retries.
# - Sequential scans are disabled, because every statement can use an index. A plan that was cached while a
#   table was small would otherwise scan the whole table until the next ANALYZE.
# - The JIT is disabled, because the penalty for sequential scans raises the estimated costs enough to trigger
#   it.
_SAFE = """
  DECLARE v_set text := set_config('enable_seqscan', 'off', true) || set_config('jit', 'off', true)
    || set_config('plan_cache_mode', 'force_generic_plan', true); BEGIN END;
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
  IF current_setting('lock_timeout') = '0' THEN
    DECLARE v_set text := set_config('lock_timeout', '1s', true); BEGIN END;  -- Cheaper than PERFORM.
  END IF;
"""

# The last step of every batch. It records the response, or rolls back if the batch was already applied.
_RECORD = """
  INSERT INTO @.answers SELECT id, p_batch, o_codes, o_numbers FROM @.sessions WHERE id = p_session
    FOR KEY SHARE ON CONFLICT DO NOTHING;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'batch % of % was applied before', p_batch, p_session USING ERRCODE = 'CT001';
  END IF;
"""

# This also deletes abandoned sessions. It deletes their responses explicitly, because a foreign key would
# make each batch 20% more expensive.
_END_SESSION = """
CREATE FUNCTION @.end_session(p_id text) RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
  v_id text;
BEGIN
  FOR v_id IN DELETE FROM @.sessions WHERE id = p_id OR opened < now() - interval '1 day' RETURNING id LOOP
    DELETE FROM @.answers WHERE session = v_id;
  END LOOP;
END $body$;
"""

# In this SQL, a "place" is a partition together with the number of records to append to it. The response for
# each place is the offset of its first record. If the partition does not exist, the response is code 1 and
# the topic's number of partitions.
_APPEND = """
CREATE PROCEDURE @.append(p_session text, p_batch bigint, p_topics text[], p_partitions int[],
  p_counts bigint[], p_places int[], p_ordinals bigint[], p_records bytea[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[]) LANGUAGE plpgsql AS $body$
DECLARE
  v_place record;
  v_topic record;
  v_base bigint;
  v_topics bigint[];
  v_bases bigint[];
BEGIN
  {begin}
  {safe}
  FOR v_place IN SELECT w.topic, w.partition, w.count
      FROM unnest(p_topics, p_partitions, p_counts) AS w (topic, partition, count) LOOP
    SELECT id, partitions INTO v_topic FROM @.topics WHERE name = v_place.topic;
    v_base := NULL;
    PERFORM FROM @.partitions WHERE topic = v_topic.id AND partition = v_place.partition FOR UPDATE;
    IF FOUND THEN
      SELECT next INTO v_base FROM @.bounds WHERE topic = v_topic.id AND partition = v_place.partition;
    END IF;
    v_topics := v_topics || v_topic.id;
    v_bases := v_bases || v_base;
    o_codes := o_codes || (v_base IS NULL)::int::bigint;
    o_numbers := o_numbers || coalesce(v_base, v_topic.partitions, 0);
  END LOOP;
  INSERT INTO @.records
    SELECT v_topics[r.place], p_partitions[r.place], v_bases[r.place] + r.ordinal,
      extract(epoch FROM clock_timestamp())::double precision, r.record
    FROM unnest(p_places, p_ordinals, p_records) AS r (place, ordinal, record)
    WHERE v_bases[r.place] IS NOT NULL;
  {record}
END $body$;
"""

_TOPICS = """
CREATE FUNCTION @.create_topic(p_name text, p_partitions int) RETURNS int LANGUAGE plpgsql AS $body$
DECLARE
  v_topic record;
BEGIN
  {safe}
  INSERT INTO @.topics (name, partitions) VALUES (p_name, p_partitions) ON CONFLICT (name) DO NOTHING
    RETURNING id INTO v_topic;
  IF FOUND THEN
    INSERT INTO @.partitions SELECT v_topic.id, p, 0 FROM generate_series(0, p_partitions - 1) AS p;
  END IF;
  RETURN (SELECT partitions FROM @.topics WHERE name = p_name);
END $body$;

CREATE PROCEDURE @.delete_topic(p_name text) LANGUAGE plpgsql AS $body$
DECLARE
  v_topic bigint;
BEGIN
  {begin}
  {safe}
  SELECT id INTO v_topic FROM @.topics WHERE name = p_name;
  -- The partitions first: whoever appends has locked them, and what was appended is deleted after that.
  DELETE FROM @.partitions WHERE topic = v_topic;
  DELETE FROM @.records WHERE topic = v_topic;
  DELETE FROM @.topics WHERE id = v_topic;
END $body$;

CREATE FUNCTION @.trim_topic(p_name text, p_partition int, p_before bigint) RETURNS int
LANGUAGE plpgsql AS $body$
DECLARE
  v_topic record;
  v_first bigint;
BEGIN
  {safe}
  SELECT id, partitions INTO v_topic FROM @.topics WHERE name = p_name;
  IF NOT FOUND THEN
    RETURN -1;
  END IF;
  SELECT least(p_before, next) INTO v_first FROM @.bounds
    WHERE topic = v_topic.id AND partition = p_partition;
  UPDATE @.partitions SET first = greatest(first, v_first)
    WHERE topic = v_topic.id AND partition = p_partition RETURNING first INTO v_first;
  IF NOT FOUND THEN
    RETURN v_topic.partitions;
  END IF;
  DELETE FROM @.records WHERE topic = v_topic.id AND partition = p_partition AND number < v_first;
  RETURN 0;
END $body$;
"""

# Appends to a single partition. The response is the offset of the first record. If the partition does not
# exist, the response is code 1 and the topic's number of partitions.
_APPEND_HERE = """
CREATE PROCEDURE @.append_here(p_session text, p_batch bigint,
  p_topic text, p_partition int, p_records bytea[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[]) LANGUAGE plpgsql AS $body$
DECLARE
  v_topic bigint;
  v_first bigint;
BEGIN
  {begin}
  {safe}
  SELECT topic, first INTO v_topic, v_first FROM @.partitions
    WHERE topic = (SELECT id FROM @.topics WHERE name = p_topic) AND partition = p_partition FOR UPDATE;
  IF FOUND THEN
    SELECT coalesce(max(number) + 1, v_first) INTO v_first FROM @.records
      WHERE topic = v_topic AND partition = p_partition AND number >= v_first;
    o_codes := '{0}';
    o_numbers := ARRAY[v_first];
    INSERT INTO @.records
      SELECT v_topic, p_partition, v_first + r.ordinal - 1, date_part('epoch', clock_timestamp()), r.record
      FROM unnest(p_records) WITH ORDINALITY AS r (record, ordinal);
  ELSE
    o_codes := '{1}';
    o_numbers := ARRAY[coalesce((SELECT partitions FROM @.topics WHERE name = p_topic), 0)];
  END IF;
  {record}
END $body$;
"""

ROUTINES = (
    (_END_SESSION + STORE + _APPEND + _APPEND_HERE + _TOPICS)
    .replace("{safe}", _SAFE.strip())
    .replace("{begin}", BEGIN.strip())
    .replace("{record}", _RECORD.strip())
)
"""The script that creates all functions and procedures."""
SCHEMA = _TABLES.format(format=FORMAT, routines=ROUTINES_REVISION) + STORE_TABLES + RUN_TABLES + ROUTINES
"""The script that creates all tables and functions. `@` stands for the name of the schema."""
