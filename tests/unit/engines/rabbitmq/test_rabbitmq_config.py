"""The URLs of RabbitMQ."""

from __future__ import annotations

import pytest

from coterie.engines.rabbitmq.config import RabbitConfig
from coterie.errors import InvalidConfiguration


def test_a_url_names_brokers_login_virtual_host_and_queue() -> None:
    config = RabbitConfig.of_queue("amqps://ada:p%40ss@one,[::1]:7/shop/a%2Fb")
    assert config.server_name == "RabbitMQ at one:5671,[::1]:7"
    assert (config.user, config.password, config.virtual_host, config.queue) == ("ada", "p@ss", "shop", "a/b")
    assert "p@ss" not in repr(config)
    config = RabbitConfig.from_url("rabbitmq://one")
    assert (config.servers, config.user, config.virtual_host) == ((("one", 5552),), "guest", "/")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("rabbitmq://", "address"),
        ("rabbitmq://one:port", "address"),
        ("rabbitmq://one/a/b", "too many parts"),
        ("rabbitmq://one?prefix=amq", "prefix"),
        ("rabbitmq://one?exchange=a", "unknown option"),
        ("amqp://one", "names no queue"),
        ("amqp://one/jobs?ca_file=ca.pem", "without TLS"),
    ],
)
def test_mistakes_are_explained(url: str, message: str) -> None:
    parse = RabbitConfig.of_queue if url.startswith("amqp") else RabbitConfig.from_url
    with pytest.raises(InvalidConfiguration, match=message):
        parse(url)
