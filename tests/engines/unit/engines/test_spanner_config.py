"""URLs and logins of Spanner. No test here looks for credentials."""

import pytest
from google.auth.credentials import AnonymousCredentials
from google.auth.exceptions import DefaultCredentialsError

from coterie.engines.spanner.client import SpannerClient
from coterie.engines.spanner.config import SpannerConfig
from coterie.errors import InvalidConfiguration

pytestmark = pytest.mark.ci

DATABASE = "projects/example.com:shop/instances/eu-1/databases/orders_2"


@pytest.fixture(autouse=True)
def _no_emulator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SPANNER_EMULATOR_HOST", raising=False)


def test_a_url_names_spanner_or_an_emulator() -> None:
    real = SpannerConfig.from_url(f"spanner://{DATABASE}?prefix=shop&timeout_s=3")
    assert (real.database, real.emulator, real.prefix, real.operation_timeout_s) == (DATABASE, "", "shop", 3)
    emulated = SpannerConfig.from_url(f"spanner-emulator://localhost/{DATABASE}")
    assert (emulated.database, emulated.emulator) == (DATABASE, "localhost:9010")


@pytest.mark.parametrize(
    ("url", "complaint"),
    [
        ("spanner://", "must name a Spanner database"),
        ("spanner://projects/p/instances/i", "must name a Spanner database"),
        (f"spanner://localhost:9010/{DATABASE}", "spanner-emulator://"),
        (f"spanner://ann:hush@{DATABASE}", "must not contain a login"),
        (f"spanner://{DATABASE}?prefix=a/b", "letters, digits and dashes"),
        (f"spanner://{DATABASE}?colour=red", "unknown option"),
        (f"spanner-emulator:///{DATABASE}", "must name a server"),
        (f"spanner-emulator://a,b/{DATABASE}", "must name a Spanner database"),
    ],
)
def test_a_wrong_url_is_explained(url: str, complaint: str) -> None:
    with pytest.raises(InvalidConfiguration, match=complaint) as raised:
        SpannerConfig.from_url(url)
    assert "hush" not in str(raised.value)


def test_a_client_that_expects_an_emulator_never_reaches_real_spanner(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SPANNER_EMULATOR_HOST", "localhost:9010")
    with pytest.raises(InvalidConfiguration, match="SPANNER_EMULATOR_HOST is set"):
        SpannerConfig.from_url(f"spanner://{DATABASE}")


async def test_spanner_itself_takes_the_default_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    def none(_scopes: list[str]) -> None:
        raise DefaultCredentialsError("none were found")

    config = SpannerConfig.from_url(f"spanner://{DATABASE}")
    monkeypatch.setattr("google.auth.default", none)
    with pytest.raises(InvalidConfiguration, match="GOOGLE_APPLICATION_CREDENTIALS"):
        await SpannerClient.connect(config)
    monkeypatch.setattr("google.auth.default", lambda _scopes: (AnonymousCredentials(), None))
    await (await SpannerClient.connect(config)).close()  # Without a call, it connects to nothing.
