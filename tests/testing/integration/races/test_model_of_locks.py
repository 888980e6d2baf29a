"""Whenever the model lets one transaction overtake another, two real connections do the same."""

from collections.abc import Iterator
from functools import partial
from itertools import product
from typing import Any

import psycopg
import pytest
import servers

from coterie.testing.races.database import execute_on
from coterie.testing.races.locks import PausedTransaction, Transaction, WouldWait
from coterie.testing.races.statements import parse_statement
from coterie.testing.races.tables import Catalog

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

TABLES = """
CREATE TABLE basket (code text PRIMARY KEY, total int);
CREATE TABLE item (
  id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, sku text UNIQUE,
  basket text REFERENCES basket ON DELETE CASCADE);
CREATE TABLE refund (id int PRIMARY KEY);
CREATE FUNCTION reset() RETURNS trigger LANGUAGE plpgsql
  AS 'BEGIN UPDATE basket SET total = 0; RETURN NULL; END';
CREATE TRIGGER reset AFTER INSERT ON refund EXECUTE FUNCTION reset();
INSERT INTO basket VALUES ('a', 0), ('b', 0);
INSERT INTO item (sku, basket) VALUES ('old', 'a')
"""
LOCK_A = "SELECT * FROM basket WHERE code = 'a' FOR UPDATE"
LOCK_B = "SELECT * FROM basket WHERE code = 'b' FOR UPDATE"
INSERT = "INSERT INTO item (sku, basket) VALUES ('tea', 'a')"
UPDATE = "UPDATE basket SET total = 1 WHERE code = 'a'"
UPDATE_NONE = "UPDATE basket SET total = 1 WHERE code = 'z'"
COUNT = "SELECT count(*) FROM item"
STATEMENTS = [
    *(LOCK_A, LOCK_B, INSERT, UPDATE, UPDATE_NONE, COUNT),
    "SELECT total FROM basket WHERE code = 'a' FOR UPDATE",
    "SELECT * FROM basket ORDER BY code LIMIT 1 FOR UPDATE SKIP LOCKED",
    "SELECT * FROM item FOR UPDATE",
    "SELECT id FROM item JOIN basket ON code = basket FOR UPDATE",
    "SELECT id FROM item, basket WHERE code = basket FOR UPDATE",
    "SELECT pg_advisory_xact_lock(7)",
    "INSERT INTO item (sku) VALUES ('tea') ON CONFLICT DO NOTHING",
    "INSERT INTO basket VALUES ('a', 1) ON CONFLICT (code) DO UPDATE SET total = 1 WHERE false",
    "INSERT INTO refund VALUES (1)",
    "UPDATE basket SET total = total",
    "UPDATE item SET basket = 'b', sku = 'tea'",
    "DELETE FROM basket WHERE code = 'a'",
    "LOCK TABLE item",
]


@pytest.fixture
def connections() -> Iterator[tuple[Any, Any]]:
    name = servers.fresh_name("locks")
    url = servers.postgres_url().partition("?")[0]
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}".encode())
    connect = partial(psycopg.connect, url, dbname=name, options="-c lock_timeout=2s")
    with connect() as first, connect() as second:
        first.execute(TABLES)
        first.commit()
        yield first, second


def in_the_model(connection: Any, first: str, second: str) -> object:
    """Return the result of the second statement, or None if the model does not let it overtake."""
    catalog = Catalog(partial(execute_on, connection.cursor), "postgresql")
    transaction = Transaction(catalog)
    try:
        transaction.run(parse_statement(first), first, partial(catalog.execute, first))
        if transaction.blocks_others:
            return None
        paused = PausedTransaction(catalog, transaction)
        result = paused.run_beside(parse_statement(second), partial(catalog.execute, second))
        paused.resume()
    except WouldWait:
        return None
    finally:
        connection.rollback()
    return result


def test_no_statement_overtakes_that_would_wait_or_see_other_rows(connections: tuple[Any, Any]) -> None:
    one, other = connections
    allowed = set()
    for first, second in product(STATEMENTS, repeat=2):
        expected = in_the_model(one, first, second)
        if expected is not None:
            allowed.add((first, second))
            one.execute(first)
            assert execute_on(other.cursor, second) == expected, (first, second)
            one.rollback()
            other.rollback()
    assert {
        (LOCK_A, LOCK_B),
        (LOCK_B, UPDATE),
        (INSERT, UPDATE),
        (INSERT, COUNT),
        (UPDATE_NONE, UPDATE),
    } <= allowed
