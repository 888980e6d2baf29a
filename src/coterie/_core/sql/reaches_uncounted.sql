-- Follows statements into the database's own functions and views, whose object ids begin at 16384.
-- Most statements name none. Looking up their words is much cheaper than taking them apart here.
CASE WHEN EXISTS (
  SELECT FROM pg_proc WHERE proname = ANY (CAST(string_to_array(:names, '"') AS name[])) AND oid >= 16384
  UNION ALL
  SELECT FROM pg_class
  WHERE relname = ANY (CAST(string_to_array(:names, '"') AS name[])) AND relkind = 'v' AND oid >= 16384)
THEN EXISTS (
  WITH RECURSIVE reached (code, is_stored) AS (
    SELECT CAST(:statements AS text) COLLATE "C", false
    UNION
    SELECT regexp_replace(source, '--[^\n]*|/\*([^*]|\*+[^*/])*\*+/', ' ', 'g') COLLATE "C", true
    FROM reached, LATERAL (
      SELECT DISTINCT part[2] IS NOT NULL AS is_call,
        CAST(CASE WHEN left(part[1], 1) = '"' THEN btrim(part[1], '"') ELSE lower(part[1]) END AS name) AS name
      FROM regexp_matches(code, '("[^"]+"|\w+)\s*(\()?', 'g') AS part) AS named,
    LATERAL (
      SELECT concat_ws(';', prosrc, pg_get_function_sqlbody(oid), pg_get_function_arguments(oid))
      FROM pg_proc WHERE proname = name AND is_call AND oid >= 16384
      UNION ALL
      SELECT pg_get_viewdef(oid) FROM pg_class WHERE relname = name AND relkind = 'v' AND oid >= 16384
    ) AS stored (source))
  SELECT FROM reached
  WHERE is_stored AND code ~* '\m({functions})"?\s*\(|(^|[;'']|\m(begin|then|else|loop))\s*notify\s')
END
