"""Each topic has a name of its own in Kafka, which allows few characters."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.engines.kafka.config import KafkaConfig
from coterie.engines.kafka.topics import kafka_name, log_name
from coterie.errors import InvalidArgument, InvalidConfiguration

pytestmark = pytest.mark.ci


def test_common_names_stay_as_they_are() -> None:
    assert kafka_name("coterie", "my-shop.new_orders") == "coterie.my-shop.new_orders"
    assert log_name("coterie", "another.topic") is None


@given(st.text(st.characters(codec="utf-8") | st.sampled_from("-x2D_."), max_size=20))
def test_each_kafka_name_maps_back_to_its_topic(topic: str) -> None:
    name = kafka_name("coterie", topic)
    assert re.fullmatch(r"[A-Za-z0-9._-]+", name)
    assert log_name("coterie", name) == topic


def test_a_name_that_is_too_long_is_refused() -> None:
    kafka_name("coterie", "t" * 241)
    with pytest.raises(InvalidArgument, match=r"Kafka name .* characters; the limit is 249"):
        kafka_name("coterie", "t" * 242)


def test_a_kafka_url_is_parsed() -> None:
    config = KafkaConfig.from_url(
        "kafkas://ann:a%2Fb@one,two:9093?replicas=5&sync=no&mechanism=SCRAM-SHA-512"
    )
    assert config.servers == ("one:9092", "two:9093")
    assert (config.replicas, config.sync, config.prefix) == (5, False, "coterie")
    options = config.options()
    assert (options["security.protocol"], options["sasl.password"]) == ("SASL_SSL", "a/b")


@pytest.mark.parametrize(
    ("url", "complaint"),
    [
        ("kafka://", "must name a server"),
        ("kafka://one/topic", "invalid Kafka URL"),
        ("kafka://one?replicas=x", "replicas must be"),
        ("kafka://one?sync=maybe", "sync must be on, off, yes or no"),
        ("kafka://one?mechanism=GSSAPI", "mechanism must be PLAIN"),
        ("kafka://one?prefix=a.b", "prefix must be"),
        ("kafka://one?ca_file=ca.pem", "does not use TLS"),
        ("kafka://one?enable.auto.commit=true", "'enable.auto.commit' cannot be changed"),
        ("kafka://one?topic.acks=1", "'topic.acks' cannot be changed"),
        ("kafkas://one?security.protocol=plaintext", "requires TLS"),
    ],
)
def test_an_invalid_kafka_url_is_refused(url: str, complaint: str) -> None:
    with pytest.raises(InvalidConfiguration, match=complaint):
        KafkaConfig.from_url(url)
