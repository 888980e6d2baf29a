"""The URLs of RabbitMQ."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import App
from coterie._ops.cli import main
from coterie.engines.rabbitmq.config import RabbitConfig
from coterie.errors import InvalidConfiguration
from coterie.events import Topic


def test_a_url_names_brokers_login_virtual_host_and_queue() -> None:
    config = RabbitConfig.from_url("amqps://ada:p%40ss@one,[::1]:7/shop/a%2Fb")
    assert config.server_name == "RabbitMQ at one:5671,[::1]:7"
    assert (config.user, config.password, config.virtual_host, config.queue) == ("ada", "p@ss", "shop", "a/b")
    assert "p@ss" not in repr(config)
    config = RabbitConfig.from_url("amqp://one/jobs")
    assert (config.servers, config.user, config.virtual_host) == (("one:5672",), "guest", "/")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("amqp:///jobs", "must name a server"),
        ("amqp://one:port/jobs", "address"),
        ("amqp://one/a/b/c", "too many segments"),
        ("amqp://one/jobs?prefix=a", "unknown option"),
        ("rabbitmq://one/jobs", "a queue is at amqp:"),
        ("amqp://one", "must name a queue"),
        ("amqp://one/jobs?ca_file=ca.pem", "does not use TLS"),
    ],
)
def test_mistakes_are_explained(url: str, message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        RabbitConfig.from_url(url)


@pytest.mark.parametrize(
    "words",
    [
        "topics shop --events amqp://mq/jobs",
        "topics shop --events rabbitmq://mq:5552",
        "status shop --engine rabbitmqs://mq",
    ],
)
def test_rabbitmq_is_refused_as_a_log_and_the_error_names_alternatives(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Topic(app := App("shop"), "orders", int)
    monkeypatch.setattr("coterie._ops.cli.extensions.load_app", lambda _: app)
    with pytest.raises(SystemExit) as ended:
        main([*words.split(), "--json"])
    assert ended.value.code == 2
    hint = json.loads(capsys.readouterr().out)["error"]["hint"]
    assert all(name in hint for name in ("postgres", "redis", "kafka"))
    assert "at=URL" in hint


@pytest.mark.nightly
def test_the_lab_does_not_verify_rabbitmq_as_a_log() -> None:
    command = [sys.executable, "-m", "lab", "verify", "postgres+rabbitmq", "--json"]
    ran = subprocess.run(command, cwd=Path(__file__).parents[5], capture_output=True, check=False)
    assert ran.returncode == 2
    hint = json.loads(ran.stdout)["error"]["hint"]
    assert all(name in hint for name in ("postgres", "redis", "kafka"))
    assert "at=URL" in hint
