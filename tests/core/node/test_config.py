"""Settings: where they come from, which wins, and what is wrong with them."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from coterie import App
from coterie._core.node import Node, NodeConfig
from coterie._core.node.settings import resolve
from coterie._ops.cli.up import node_config
from coterie.errors import InvalidConfiguration


def sources(settings: list[Any]) -> dict[str, str]:
    return {setting.option.name: setting.source for setting in settings}


def test_the_command_line_beats_the_environment_beats_the_file(tmp_path: Path) -> None:
    (tmp_path / "coterie.toml").write_text(
        'gateway.http = "127.0.0.1:1"\n[node]\nname = "file"\nlease_s = 9\n'
    )
    environ = {"COTERIE_NAME": "environment", "COTERIE_HTTP": "127.0.0.1:2"}
    config, settings = resolve({"name": "line", "engine": None}, environ, tmp_path)
    assert (config.name, config.http, config.lease_s) == ("line", "127.0.0.1:2", 9.0)
    found = sources(settings)
    assert found["name"] == "command line (--name)"
    assert found["http"] == "environment (COTERIE_HTTP)"
    assert found["lease_s"] == str(tmp_path / "coterie.toml")
    assert found["listen"] == "default"


def test_defaults_apply_without_any_configuration(tmp_path: Path) -> None:
    config, _ = resolve({}, {}, tmp_path)
    assert config == NodeConfig()
    assert config.engine_url("shop") == f"sqlite:///{Path.cwd()}/.coterie/shop.db"


def test_a_file_may_begin_with_a_byte_order_mark(tmp_path: Path) -> None:
    (tmp_path / "coterie.toml").write_text(
        'node.name = "a"\n[gateway]\ntimeout_s = 2\n', encoding="utf-8-sig"
    )
    config, _ = resolve({}, {}, tmp_path)
    assert (config.name, config.gateway) == ("a", {"timeout_s": 2})


def test_the_http_token_is_moved_out_of_the_gateway_settings(tmp_path: Path) -> None:
    (tmp_path / "coterie.toml").write_text('[gateway]\nhttp_token = "hunter2"\ntimeout_s = 2')
    config, _ = resolve({}, {}, tmp_path)
    assert (config.http_token, config.gateway) == ("hunter2", {"timeout_s": 2})


def test_no_message_shows_a_secret(tmp_path: Path) -> None:
    (tmp_path / "coterie.toml").write_text("gateway.http_token = 1234567890123456")
    with pytest.raises(InvalidConfiguration) as refused:
        resolve({}, {}, tmp_path)
    config = NodeConfig(http_token="1234567890123456", engine="redis://:1234567890123456@h")
    assert "123456" not in f"{refused.value} {config!r}"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("node.nmae = 'x'", "unknown key 'nmae'.*did you mean 'name'"),
        ("node.name = 3", "name must be text, got 3"),
        ("node.lease_s = 'soon'", "lease_s must be a number, got 'soon'"),
        (
            "node.lease_s = true",
            "lease_s must be a number, got True .lease_s from .*between 0.2 and 3600 seconds",
        ),
        (
            "retention.keep_runs_s = inf",
            "keep_runs_s must be a finite number, got inf .keep_runs_s from .*366 days",
        ),
        ("node.lease_s = nan", "lease_s must be a finite number, got nan"),
        (
            "security.tls = 'mash'",
            "tls must be auto, always or mesh, got 'mash' .tls from .*did you mean 'mesh'",
        ),
        (
            "[node]\ndrain_s = 5\nshutdown_delay_s = 5",
            r"below drain_s \(5\), got 5.0 .drain_s from .*; shutdown_delay_s from",
        ),
        ("node.name = ", "cannot be read"),
        ("lease_s = 5", r"has lease_s above all tables.*move it under \[node\]"),
        ("[work]\ncluster_key_file = 'k'", r"has cluster_key_file under \[work\].*under \[security\]"),
        ("[gateway]\nengine = 'memory:'", "move it above all tables"),
        ("[nod]", r"unknown table \[nod\].*did you mean 'node'"),
        ("node = 3", "node must be a table"),
        ("gateway.http = 'everywhere'", "http must be HOST:PORT, or off.*http from .*coterie.toml"),
    ],
)
def test_a_wrong_file_is_explained(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "coterie.toml").write_text(content)
    with pytest.raises(InvalidConfiguration, match=message):
        resolve({}, {}, tmp_path)


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        ({"listen": "localhost"}, "listen must be HOST:PORT"),
        ({"listen": "h:99999"}, "listen must be"),
        ({"http": "unix:/x"}, "http must be"),
        ({"engine": "sqlite"}, "engine must be a URL"),
        ({"name": "a b"}, "no space"),
        ({"lease_s": 0.01}, "lease_s must be between"),
        ({"gossip_s": 0.001}, "gossip_s must be between"),
        ({"drain_s": -1}, "drain_s must be between"),
        ({"cluster_key": "short"}, "at least 16"),
    ],
)
def test_invalid_setting_values_are_refused(bad: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        NodeConfig(**bad)


async def test_a_generated_node_name_fits_into_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Host names have up to 64 characters. Other nodes drop messages with longer names of nodes."""
    monkeypatch.setattr("socket.gethostname", lambda: "h" * 64)
    node = Node(App("shop"), NodeConfig(engine="memory:", http="off"))
    await node.start()
    try:
        messages = pytest.importorskip("coterie.peers.detection.messages")
        assert msgspec.convert(node.name, messages.Id) == node.name
    finally:
        await node.close()
    named = node_config("a" * 64, NodeConfig(http="off"), 63)
    assert named.name == f"{'a' * 61}-64"


def test_a_name_cannot_control_a_terminal() -> None:
    with pytest.raises(InvalidConfiguration, match="printable"):
        NodeConfig(name="a\x1b[2J")
