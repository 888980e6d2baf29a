-- The Log. An append locks its partition's row until it commits, so offsets have no gaps.


-- Appends records to several partitions. A "place" is a partition together with the number of records to
-- append to it. The response for each place is the offset of its first record. If the partition does not
-- exist, the response is code 1 and the topic's number of partitions.
CREATE PROCEDURE coterie.append(
  p_session text, p_batch bigint,
  p_topics text[], p_partitions int[], p_counts bigint[],
  p_places int[], p_ordinals bigint[], p_records bytea[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[]
) LANGUAGE plpgsql AS $body$
DECLARE
  v_place record;
  v_topic record;
  v_base bigint;
  v_topics bigint[];
  v_bases bigint[];
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  FOR v_place IN
    SELECT w.topic, w.partition, w.count
    FROM unnest(p_topics, p_partitions, p_counts) AS w (topic, partition, count)
  LOOP
    SELECT id, partitions INTO v_topic FROM coterie.topics WHERE name = v_place.topic;
    v_base := NULL;
    PERFORM FROM coterie.partitions WHERE topic = v_topic.id AND partition = v_place.partition FOR UPDATE;
    IF FOUND THEN
      SELECT next INTO v_base FROM coterie.bounds WHERE topic = v_topic.id AND partition = v_place.partition;
    END IF;
    v_topics := v_topics || v_topic.id;
    v_bases := v_bases || v_base;
    o_codes := o_codes || (v_base IS NULL)::int::bigint;
    o_numbers := o_numbers || coalesce(v_base, v_topic.partitions, 0);
  END LOOP;
  INSERT INTO coterie.records
    SELECT v_topics[r.place], p_partitions[r.place], v_bases[r.place] + r.ordinal,
      extract(epoch FROM clock_timestamp())::double precision, r.record
    FROM unnest(p_places, p_ordinals, p_records) AS r (place, ordinal, record)
    WHERE v_bases[r.place] IS NOT NULL;

  PERFORM coterie.record_answer(p_session, p_batch, o_codes, o_numbers);
END $body$;


-- `append` for a single partition, with the same response.
CREATE PROCEDURE coterie.append_here(
  p_session text, p_batch bigint,
  p_topic text, p_partition int, p_records bytea[],
  INOUT o_codes bigint[], INOUT o_numbers bigint[]
) LANGUAGE plpgsql AS $body$
DECLARE
  v_topic bigint;
  v_first bigint;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  SELECT topic, first INTO v_topic, v_first FROM coterie.partitions
    WHERE topic = (SELECT id FROM coterie.topics WHERE name = p_topic) AND partition = p_partition
    FOR UPDATE;
  IF FOUND THEN
    SELECT coalesce(max(number) + 1, v_first) INTO v_first FROM coterie.records
      WHERE topic = v_topic AND partition = p_partition AND number >= v_first;
    o_codes := '{0}';
    o_numbers := ARRAY[v_first];
    INSERT INTO coterie.records
      SELECT v_topic, p_partition, v_first + r.ordinal - 1, date_part('epoch', clock_timestamp()), r.record
      FROM unnest(p_records) WITH ORDINALITY AS r (record, ordinal);
  ELSE
    o_codes := '{1}';
    o_numbers := ARRAY[coalesce((SELECT partitions FROM coterie.topics WHERE name = p_topic), 0)];
  END IF;

  PERFORM coterie.record_answer(p_session, p_batch, o_codes, o_numbers);
END $body$;


-- Creates a topic unless it exists, and returns its number of partitions.
CREATE FUNCTION coterie.create_topic(p_name text, p_partitions int) RETURNS int
LANGUAGE plpgsql AS $body$
DECLARE
  v_topic record;
BEGIN
  PERFORM coterie.configure_transaction();

  INSERT INTO coterie.topics (name, partitions) VALUES (p_name, p_partitions)
    ON CONFLICT (name) DO NOTHING
    RETURNING id INTO v_topic;
  IF FOUND THEN
    INSERT INTO coterie.partitions SELECT v_topic.id, p, 0 FROM generate_series(0, p_partitions - 1) AS p;
  END IF;
  RETURN (SELECT partitions FROM coterie.topics WHERE name = p_name);
END $body$;


CREATE PROCEDURE coterie.delete_topic(p_name text) LANGUAGE plpgsql AS $body$
DECLARE
  v_topic bigint;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  PERFORM coterie.configure_transaction();

  SELECT id INTO v_topic FROM coterie.topics WHERE name = p_name;
  -- Delete the partitions first. That waits for running appends, whose records are then deleted too.
  DELETE FROM coterie.partitions WHERE topic = v_topic;
  DELETE FROM coterie.records WHERE topic = v_topic;
  DELETE FROM coterie.topics WHERE id = v_topic;
END $body$;


-- Deletes a partition's records before an offset, and returns 0. It returns -1 if the topic does not exist,
-- and the topic's number of partitions if the partition does not.
CREATE FUNCTION coterie.trim_topic(p_name text, p_partition int, p_before bigint) RETURNS int
LANGUAGE plpgsql AS $body$
DECLARE
  v_topic record;
  v_first bigint;
BEGIN
  PERFORM coterie.configure_transaction();

  SELECT id, partitions INTO v_topic FROM coterie.topics WHERE name = p_name;
  IF NOT FOUND THEN
    RETURN -1;
  END IF;
  SELECT least(p_before, next) INTO v_first FROM coterie.bounds
    WHERE topic = v_topic.id AND partition = p_partition;
  UPDATE coterie.partitions SET first = greatest(first, v_first)
    WHERE topic = v_topic.id AND partition = p_partition
    RETURNING first INTO v_first;
  IF NOT FOUND THEN
    RETURN v_topic.partitions;
  END IF;
  DELETE FROM coterie.records WHERE topic = v_topic.id AND partition = p_partition AND number < v_first;
  RETURN 0;
END $body$;
