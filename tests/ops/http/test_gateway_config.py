from typing import Any

import pytest

from coterie._ops.http import GatewayConfig
from coterie.errors import InvalidConfiguration

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"timeout_s": 0}, "timeout_s"),
        ({"timeout_s": float("nan")}, "timeout_s"),
        ({"timeout_s": 10, "max_timeout_s": 5}, "max_timeout_s"),
        ({"max_body_bytes": 0}, "max_body_bytes"),
        ({"max_connections": 1 << 31}, "max_connections"),
        ({"linger_s": -1}, "linger_s"),
        ({"token": "short"}, "token"),
        ({"token": "with a space but long"}, "token"),
        ({"token": "naïve-but-long-enough"}, "token"),
        ({"address": "8000"}, "HOST:PORT"),
        ({"address": ":8000"}, "HOST:PORT"),
        ({"address": "::1:8000"}, "HOST:PORT"),
        ({"address": "localhost:65536"}, "HOST:PORT"),
        ({"address": "localhost:http"}, "HOST:PORT"),
    ],
)
def test_an_invalid_gateway_setting_is_refused_by_name(options: dict[str, Any], named: str) -> None:
    with pytest.raises(InvalidConfiguration, match=named):
        GatewayConfig(**options)


def test_the_table_of_the_file_sets_all_but_address_and_token() -> None:
    table = {"trusted_hosts": ["shop.example"], "max_body_bytes": 2048, "timeout_s": 2}
    config = GatewayConfig.from_table(table, token="", address="127.0.0.1:1")
    assert (config.trusted_hosts, config.max_body_bytes, config.timeout_s) == (("shop.example",), 2048, 2)
    assert config.address == "127.0.0.1:1"
    wrongs = (({"token": "x"}, "token"), ({"timeouts": 1}, "timeouts"), ({"timeout_s": 0}, "above 0"))
    for wrong, named in wrongs:
        with pytest.raises(InvalidConfiguration, match=named):
            GatewayConfig.from_table(wrong, token="")


@pytest.mark.parametrize(
    "name",
    ["body_timeout_s", "head_timeout_s", "heartbeat_s", "linger_s", "max_head_bytes", "stall_timeout_s"],
)
def test_a_fixed_limit_is_no_setting(name: str) -> None:
    with pytest.raises(InvalidConfiguration, match=f"unknown setting '{name}'"):
        GatewayConfig.from_table({name: 7}, token="")


@pytest.mark.parametrize("unknown", ["lingers_s", "xyz"])
def test_no_hint_suggests_a_fixed_limit(unknown: str) -> None:
    with pytest.raises(InvalidConfiguration, match=unknown) as raised:
        GatewayConfig.from_table({unknown: 1}, token="")
    assert "linger_s" not in str(raised.value)


def test_a_token_is_never_shown() -> None:
    assert "secret" not in repr(GatewayConfig(token="a-secret-of-some-length"))


def test_ipv4_and_ipv6_addresses_are_parsed() -> None:
    assert GatewayConfig(address="localhost:0").host_and_port() == ("localhost", 0)
    assert GatewayConfig(address="[::1]:8000").host_and_port() == ("::1", 8000)
