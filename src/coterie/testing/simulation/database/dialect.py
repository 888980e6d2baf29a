"""Rewrites SQL so that the simulator controls PostgreSQL's clocks, random values and timeouts.

Functions are replaced in the catalog, before the program creates its tables, so that defaults, views and
triggers use the new ones. Keywords such as `CURRENT_TIMESTAMP` are rewritten in each statement. Timeout
settings get the prefix `coterie.`, so the server stores them, but only the simulator enforces them.
"""

import re
from functools import lru_cache
from typing import NamedTuple

TIMEOUTS = (
    "statement_timeout",
    "lock_timeout",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
    "transaction_timeout",
    "deadlock_timeout",
)
SLEEPS = "CS000"
"""The SQLSTATE of the notice with which the replaced `pg_sleep` reports its wake-up time."""

_TIMEOUT = "|".join(TIMEOUTS)
_RENAMED = rf"regexp_replace($1, '^({_TIMEOUT})$', 'coterie.\1', 'i')"
_CLOCK = "to_timestamp(pg_read_file('clock-' || pg_backend_pid(), {}, 20)::float8)"
_UUID = "overlay(overlay(md5(random()::text) PLACING '4' FROM 13) PLACING 'a' FROM 17)::uuid"
_FUNCTIONS = {
    "now() RETURNS timestamptz STABLE SECURITY DEFINER": _CLOCK.format(0),
    "statement_timestamp() RETURNS timestamptz STABLE SECURITY DEFINER": _CLOCK.format(20),
    "clock_timestamp() RETURNS timestamptz SECURITY DEFINER": _CLOCK.format(40),
    "transaction_timestamp() RETURNS timestamptz STABLE": "now()",
    '"current_timestamp"(int = 6) RETURNS timestamptz STABLE': '"timestamptz"(now(), $1)',
    '"localtimestamp"(int = 6) RETURNS timestamp STABLE': '"current_timestamp"($1)::timestamp',
    '"current_time"(int = 6) RETURNS timetz STABLE': '"current_timestamp"($1)::timetz',
    '"localtime"(int = 6) RETURNS time STABLE': '"current_timestamp"($1)::time',
    '"current_date"() RETURNS date STABLE': "now()::date",
    "age(timestamptz) RETURNS interval STABLE": "age(now()::date::timestamptz, $1)",
    "age(timestamp) RETURNS interval STABLE": "age(now()::date::timestamp, $1)",
    "gen_random_uuid() RETURNS uuid": _UUID,
    "uuidv4() RETURNS uuid": _UUID,
    "uuid_generate_v4() RETURNS uuid": _UUID,
    "pg_sleep(float8) RETURNS void": "pg_sleep_until(clock_timestamp() + make_interval(secs => $1))",
    "pg_sleep_for(interval) RETURNS void": "pg_sleep_until(clock_timestamp() + $1)",
    "set_config(text, text, bool) RETURNS text": f"real_set_config({_RENAMED}, $2, $3)",
    "current_setting(text, bool = false) RETURNS text STABLE": f"real_current_setting({_RENAMED}, $2)",
}
_NAMES = ",".join(dict.fromkeys(each.partition("(")[0] for each in _FUNCTIONS))
SETUP = f"""
SET check_function_bodies = off;
UPDATE pg_proc SET proname = 'real_' || proname
WHERE proname = ANY('{{{_NAMES},pg_sleep_until}}') AND (proname <> 'age' OR prolang = 14);  -- That is SQL.
CREATE FUNCTION pg_catalog.pg_sleep_until(timestamptz) RETURNS void STRICT LANGUAGE plpgsql AS $$ BEGIN
  IF clock_timestamp() < $1 THEN RAISE INFO '%', extract(epoch FROM $1) USING ERRCODE = '{SLEEPS}'; END IF;
  WHILE clock_timestamp() < $1 LOOP PERFORM real_pg_sleep(0.001); END LOOP;
END $$;
UPDATE pg_database SET datistemplate = false;
""" + "".join(  # noqa: S608 - all of it is written here
    f"CREATE FUNCTION pg_catalog.{head} LANGUAGE sql AS $$ SELECT {body} $$;"
    for head, body in _FUNCTIONS.items()
)
"""The SQL that replaces the clock, UUID and sleep functions. Each backend reads its clocks from a file."""

_NAME = r'(?:"[^"]+"|[\w$]+)'
_TOKEN = re.compile(
    rf"""(?P<refused>'(?:now|today|tomorrow|yesterday)'(?=\s*::\s*(?:time|date))
        | \b(?:timeofday|uuidv7|uuid_generate_v1\w*|gen_random_bytes|gen_salt
            | lo_(?:ex|im)port | pg_(?:backend_pid|(?:cancel|terminate)_backend))(?=\s*\()
        | (?:\A|(?<=;))\s*COPY(?=\s[^;]*?\b(?:TO|FROM)\s+(?:PROGRAM\s*)?E?'))
    | \bE'(?:[^'\\]|\\.)*' | '[^']*' | "[^"]*" | --[^\n]* | /\*.*?\*/
    | \bFOR\s+(?:NO\s+KEY\s+)?UPDATE\b | \bDO\s+UPDATE\s+SET\b
    | \b(?P<verb>INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE|TRUNCATE(?:\s+TABLE)?|FROM|JOIN)\s+
        (?:ONLY\s+)?(?:{_NAME}\.)?(?!current_|localtime)(?P<table>{_NAME})(?:(?:\s+AS)?(?:\s+{_NAME})??\s+SET\b)?
    | \b(?P<setting>(?:SET(?:\s+LOCAL|\s+SESSION)?|RESET|SHOW)\s+)"?(?P<timeout>{_TIMEOUT})\b"?
        (?=(?:(?:\s*=|\s+TO)\s*'?(?P<value>[\d.]+\ ?(?:[mu]?s|min|h|d)?))?)
    | \bAS\s+\w+ | (?<!\.)\b(?P<clock>current_(?:timestamp|time|date)|localtime(?:stamp)?)\b(?P<call>\s*\()?
    """,
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)
"""Matches the SQL to rewrite or inspect. It skips strings and comments, but not dollar-quoted bodies."""
_UNITS_S = {"us": 1e-6, "ms": 1e-3, "": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0}


class Statement(NamedTuple):
    """An SQL query, its rewritten form, and the tables and settings that a regular expression finds in it."""

    text: str
    rewritten: bytes
    verb: str
    tables: frozenset[str]
    written: frozenset[str]
    timeouts: dict[str, float]
    """The timeout settings that the statement changes, with their values in seconds."""
    refused: list[str]
    """The constructs in the statement that are nondeterministic, or that would access the real machine."""


@lru_cache(maxsize=1024)
def statement_of(sql: bytes) -> Statement:
    """Analyse an SQL query, and rewrite its clock keywords and timeout settings."""
    found: list[re.Match[str]] = []

    def rewrite(token: re.Match[str]) -> str:
        found.append(token)
        if token["clock"]:
            return f'pg_catalog."{token["clock"].lower()}"{token["call"] or "()"}'
        if token["timeout"]:
            return f"{token['setting']}coterie.{token['timeout']}"
        return token[0]

    text = sql.decode(errors="surrogateescape")
    rewritten = _TOKEN.sub(rewrite, text).encode(errors="surrogateescape")
    named = [(each["verb"].upper(), each["table"].strip('"').lower()) for each in found if each["verb"]]
    return Statement(
        text=" ".join(sql[:1000].decode(errors="replace").split()),
        rewritten=rewritten,
        verb=re.split(r"\W", text.lstrip().upper(), maxsplit=1)[0],
        tables=frozenset(table for _, table in named),
        written=frozenset(table for verb, table in named if verb not in {"FROM", "JOIN"}),
        timeouts={each["timeout"].lower(): seconds(each["value"]) for each in found if each["value"]},
        refused=[each[0] for each in found if each["refused"]],
    )


def with_own_timeouts(parameters: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Prefix the timeouts in connection parameters with `coterie.`, so that the server ignores them."""
    rename = re.compile(rf"\b(?={_TIMEOUT})".encode()).sub
    return {
        rename(b"coterie.", name): rename(b"coterie.", value) if name == b"options" else value
        for name, value in parameters.items()
    }


def seconds(value: str) -> float:
    """Parse a PostgreSQL duration such as `2min` into seconds. Raises `ValueError` if it is invalid."""
    found = re.fullmatch(r"\s*([\d.]+)\s*([a-z]*)\s*", value.lower())
    if found is None or found[2] not in _UNITS_S:
        raise ValueError(value)
    return float(found[1]) * _UNITS_S[found[2]]
