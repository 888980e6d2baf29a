"""One rule says what `HOST:PORT` is."""

import pytest

from coterie import NodeConfig
from coterie._core.ports.addresses import join_address, split_address
from coterie.errors import InvalidConfiguration

BAD_HOSTS = [":7", "::1:7", "[::1:7", "[1:2]:7", "[a]:7", "a..b:7", "a b:7", "ann@a:7", "a\u05d0:7"]
BAD_PORTS = ["a:", "a:http", "a:-1", "a:65536", "a:\u0667", "a:7\n", "a:7/", "a:" + "7" * 5000]


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:0", "127.0.0.1", 0),
        ("shop-0.my_shop.:65535", "shop-0.my_shop.", 65535),
        ("bücher.example:7", "bücher.example", 7),
        ("[::]:7", "::", 7),
        ("[fe80::1%eth0]:7", "fe80::1%eth0", 7),
    ],
)
def test_an_address_is_split_and_joined_again(text: str, host: str, port: int) -> None:
    assert split_address(text) == (host, port)
    assert split_address(text, default_port=9) == (host, port)
    assert join_address(host, port) == text


@pytest.mark.parametrize(("text", "host"), [("shop", "shop"), ("[::1]", "::1")])
def test_only_a_default_lets_the_port_be_left_out(text: str, host: str) -> None:
    assert split_address(text, default_port=9) == (host, 9)
    with pytest.raises(ValueError, match="port"):
        split_address(text)


@pytest.mark.parametrize("text", [*BAD_HOSTS, *BAD_PORTS], ids=lambda text: text[:12])
@pytest.mark.parametrize("setting", ["listen", "http"])
def test_a_malformed_address_is_refused_with_the_name_of_its_setting(setting: str, text: str) -> None:
    with pytest.raises(InvalidConfiguration, match=f"{setting} must be HOST:PORT"):
        NodeConfig(**{setting: text})
