"""A statement that the driver or the server refuses is a failure of the step, and no outage."""

import asyncio

import psycopg
import pytest
import sqlalchemy as sa
from core.sql.own_shop import Shop
from requirements import not_tested
from sqlalchemy.orm import Session

from coterie import CoterieError, Retry
from coterie._core.sql.connector import is_transient

pytestmark = pytest.mark.servers("postgres")


def look_up_many(session: Session, _what: str) -> str:
    query = sa.text("SELECT 1 WHERE 1 IN :numbers").bindparams(sa.bindparam("numbers", expanding=True))
    return str(session.scalar(query, {"numbers": [1] * 66_000}))


def take_too_long(session: Session, _what: str) -> str:
    session.execute(sa.text("SET LOCAL transaction_timeout = 50"))
    return str(session.scalar(sa.text("SELECT pg_sleep(5)")))


@pytest.mark.parametrize("function", [look_up_many, take_too_long])
@pytest.mark.parametrize("urls", ["postgresql+psycopg", "postgresql+asyncpg"], indirect=True)
async def test_a_refused_statement_uses_up_the_attempts(urls, function) -> None:
    shop = Shop(urls)
    if function is take_too_long and int(shop.sql("SHOW server_version_num")[0]) < 170_000:
        not_tested("transaction_timeout needs PostgreSQL 17")
    task = shop.app.task(retry=Retry(attempts=1))(shop.transaction(function))
    async with shop.running(), asyncio.timeout(20):
        with pytest.raises(CoterieError, match=r"arguments|parameters|transaction timeout"):
            await task("tea")


@pytest.mark.parametrize("urls", ["postgresql+psycopg"], indirect=True)
async def test_a_statement_that_meets_its_timeout_once_commits_in_the_next_attempt(urls) -> None:
    shop = Shop(urls)
    if int(shop.sql("SHOW server_version_num")[0]) < 170_000:
        not_tested("transaction_timeout needs PostgreSQL 17")
    attempts = []

    def sell(session: Session, what: str) -> str:
        attempts.append(what)
        session.execute(sa.text("INSERT INTO sales VALUES (:what)"), {"what": what})
        return take_too_long(session, what) if len(attempts) == 1 else what

    task = shop.app.task(retry=Retry(attempts=2, base_s=0.001))(shop.transaction(sell))
    async with shop.running():
        assert await task("tea") == "tea"
    assert shop.sales == ["tea"]


@pytest.mark.parametrize("urls", ["postgresql+psycopg"], indirect=True)
@pytest.mark.parametrize(
    ("answer", "may_end"),
    [
        ("Passwort-Authentifizierung für Benutzer »{user}« fehlgeschlagen", False),
        ("la base de données « gone » n'existe pas", False),
        ("das Datenbanksystem startet", True),
        ('too many connections for role "{user}"', True),
    ],
)
def test_a_wrong_login_is_no_outage_in_any_language(urls, answer: str, may_end: bool) -> None:
    url = urls[0].set(drivername="postgresql", database="gone")
    with pytest.raises(psycopg.OperationalError) as refused:
        psycopg.connect(url.render_as_string())
    prefix = str(refused.value).partition("FATAL")[0]
    refused.value.args = (f"{prefix}FATAL:  {answer.format(user=url.username)}",)
    assert is_transient(refused.value) == may_end
