"""The URLs of hosting providers work as they are, and no demand for security is ignored."""

from urllib.parse import parse_qsl, urlsplit

import pytest
from servers import postgres_url

from coterie import App
from coterie._core.engines.postgres.config import PostgresConfig
from coterie.errors import InvalidConfiguration


@pytest.mark.ci
@pytest.mark.servers("postgres")
async def test_the_urls_of_other_clients_lead_to_the_same_engine() -> None:
    app = App("shop")
    stock = app.map("stock", int)
    url = postgres_url()
    parts = urlsplit(url)
    async with app.connect(url):
        await stock.put("tea", 1)
    for other in (
        f"{url}&connect_timeout=10&keepalives=1&channel_binding=prefer&gssencmode=disable",
        f"{url}&pgbouncer=true&connection_limit=1&supa=base-pooler.x&options=-c%20work_mem%3D8MB",
        url.replace("postgresql:", "postgresql+psycopg:"),
        f"postgres://{parts.path}?{parts.query}&host={parts.hostname}&port={parts.port}&user={parts.username}",
    ):
        async with app.connect(other):
            assert await stock.get("tea") == 1
    with pytest.raises(InvalidConfiguration, match="sslmood"):
        async with app.connect(f"{url}&sslmood=require"):
            pass


@pytest.mark.parametrize(
    "option", ["channel_binding=require", "gssencmode=require", "require_auth=scram-sha-256"]
)
async def test_security_that_the_driver_lacks_is_refused_by_name(option: str) -> None:
    with pytest.raises(InvalidConfiguration, match=f"(?s){option}.*verify-full"):
        async with App("shop").connect(f"postgresql://127.0.0.1:1/shop?{option}"):
            pass


def suggested_for(url: str) -> str:
    with pytest.raises(InvalidConfiguration) as raised:
        PostgresConfig.from_url(url)
    assert "secret" not in f"{raised.value} {raised.value.hint}"
    return raised.value.hint.partition("COTERIE_ENGINE='")[2].partition("'")[0]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (
            "ann:secret@ep-1.example/shop?sslmode=require&channel_binding=require",
            "ann:PASSWORD@ep-1.example/shop?sslmode=verify-full&sslrootcert=system",
        ),
        (
            "db/shop?password=secret&schema=jobs&sslrootcert=ca.pem&channel_binding=require&sslaccept=strict",
            "db/shop?password=PASSWORD&schema=jobs&sslrootcert=ca.pem&sslmode=verify-full",
        ),
    ],
)
def test_a_refusal_gives_the_url_that_works(
    given: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", __file__)
    suggested = suggested_for(f"postgresql://{given}")
    assert suggested == f"postgresql://{expected}"
    assert "sslmode=verify-full" in PostgresConfig.from_url(suggested).dsn


def test_the_url_of_a_refusal_overrides_a_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", __file__)
    monkeypatch.setenv("PGCHANNELBINDING", "require")
    assert "sslmode=verify-full" in PostgresConfig.from_url(suggested_for("postgresql://db/shop")).dsn


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("ann@server:secret@host/shop?ssl=true", "ann%40server:secret@host/shop?sslmode=require"),
        ("ann@localhost:6432/shop?host=/cloudsql/a:b:c", "ann@%2Fcloudsql%2Fa%3Ab%3Ac:6432/shop"),
        (
            "ann@/shop?unix_sock=/cloudsql/a:b:c/.s.PGSQL.5432",
            "ann@%2Fcloudsql%2Fa%3Ab%3Ac%2F.s.PGSQL.5432/shop",
        ),
        ("ann@/shop?hostaddr=10.0.0.3&sslmode=verify-ca", "ann@10.0.0.3/shop?sslmode=verify-ca"),
        ("ann@host/shop?sslmode=no-verify&uselibpqcompat=true", "ann@host/shop?sslmode=require"),
        (
            "postgres.ref@host:6543/postgres?workaround=supabase-pooler.vercel",
            "postgres.ref@host:6543/postgres",
        ),
        ("ann@host:25060/defaultdb?sslmode=require", "ann@host:25060/defaultdb?sslmode=require"),
        ("ann@host/shop?options=endpoint%3Dep-1", "ann@host/shop?options=endpoint%3Dep-1"),
        ("ann@/shop?host=db1:5432&host=db2:5433", "ann@db1:5432,db2:5433/shop"),
    ],
)
def test_the_urls_of_providers_and_other_clients_are_translated(given: str, expected: str) -> None:
    assert PostgresConfig.from_url(f"postgres://{given}").dsn == f"postgresql://{expected}"


def test_the_system_authorities_imply_full_verification(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", __file__)
    url = "postgres://host/shop?sslrootcert=system"
    assert PostgresConfig.from_url(url).dsn.endswith(".py&sslmode=verify-full")
    with pytest.raises(InvalidConfiguration, match="sslmode=require"):
        PostgresConfig.from_url(f"{url}&sslmode=require")


@pytest.mark.parametrize(
    "url", ["host/shop?dbname=other", "host/shop?port=6432", "host:1/shop?port=2", "ann@host/shop?user=bob"]
)
def test_an_option_that_libpq_would_prefer_is_refused(url: str) -> None:
    with pytest.raises(InvalidConfiguration, match=r"contradicts the .* the rest of the URL"):
        PostgresConfig.from_url(f"postgresql://{url}")
    PostgresConfig.from_url("postgresql://ann@host/shop?user=ann&dbname=shop&port=5432")


@pytest.mark.parametrize(("scheme", "password"), [("postgresql", "a+b"), ("postgresql+psycopg", "a b")])
def test_a_plus_means_what_it_means_to_the_client_of_the_url(scheme: str, password: str) -> None:
    dsn = PostgresConfig.from_url(f"{scheme}://host/shop?password=a+b&options=-c+jit%3Doff").dsn
    assert dict(parse_qsl(urlsplit(dsn).query)) == {"password": password, "options": "-c jit=off"}
