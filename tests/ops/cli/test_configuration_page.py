"""docs/reference/configuration.md says what the code does; its table is made by docs/generate.py."""

import re
import tomllib
from pathlib import Path

import click
import pytest

from coterie._core.kernel.settings.config import OPTIONS
from coterie._core.node import NodeConfig
from coterie._core.node.settings import resolve
from coterie._ops.cli.main import _cli
from coterie._ops.http.config import GatewayConfig

PAGE = (Path(__file__).parents[3] / "docs/reference/configuration.md").read_text()
CLUSTER = {
    "engine",
    "store",
    "events",
    "data",
    "data_loss",
    "cluster_key",
    "certificates",
    "tls",
    "tls_members",
}
TAKES = {
    "run": set(OPTIONS),
    "config list": set(OPTIONS),
    "up": set(OPTIONS) - {"name"},
    "status": CLUSTER,
    "maps get": CLUSTER,
    "maps put": CLUSTER,
    "maps delete": CLUSTER,
    "maps scan": CLUSTER,
}


@pytest.mark.parametrize("command", TAKES)
def test_each_command_takes_the_settings_that_the_configuration_page_lists(command: str) -> None:
    found: click.Command | None = _cli
    for word in command.split():
        assert isinstance(found, click.Group)
        found = found.get_command(click.Context(found), word)
    assert found is not None
    flags = {flag for parameter in found.params for flag in parameter.opts}
    taken = {name for name, option in OPTIONS.items() if option.flag in flags}
    assert taken == TAKES[command]
    for name in CLUSTER:
        assert f"`{OPTIONS[name].flag}`" in PAGE


def test_the_configuration_page_lists_each_setting() -> None:
    rows = re.findall(r"^\|[^|]*\| `(\w+)` \| `(--[\w-]+)` \| `(COTERIE_\w+)` \|", PAGE, re.MULTILINE)
    assert [row for row in rows if row[0] in OPTIONS] == [
        (name, option.flag, option.environment) for name, option in OPTIONS.items()
    ]


def test_only_data_location_settings_are_outside_a_toml_table() -> None:
    above = [name for name, option in OPTIONS.items() if not option.table]
    assert above == ["engine", "store", "events", "data"]
    assert not OPTIONS.keys() & set(GatewayConfig.__struct_fields__)


def test_the_sample_file_of_the_configuration_page_is_valid(tmp_path: Path) -> None:
    [sample] = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    (tmp_path / "coterie.toml").write_text(sample)
    config, settings = resolve({}, {}, tmp_path)
    given = tomllib.loads(sample)
    for table in ("node", "gateway"):
        given |= given.pop(table)
    assert {name: getattr(config, name) for name in given} == given
    from_file = {each.option.name for each in settings if each.source.endswith("coterie.toml")}
    assert from_file == set(given)


def test_the_sample_program_of_the_configuration_page_is_valid() -> None:
    [sample] = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    names: dict[str, object] = {}
    exec(compile(sample, "configuration.md", "exec"), names)
    assert isinstance(names["config"], NodeConfig)


def test_each_setting_can_be_given_in_each_place(tmp_path: Path) -> None:
    values = {
        "name": "n", "engine": "sqlite:///a.db", "store": "sqlite:///b.db", "events": "sqlite:///c.db",
        "certificates": "c", "tls": "always",
        "tls_members": "m", "data_loss": "accept",
        "listen": "127.0.0.1:1", "http": "[::1]:2", "data": "d", "cluster_key": "k" * 16, "http_token": "t",
        "lease_s": 7.0, "gossip_s": 0.25, "drain_s": 8.0, "keep_runs_s": 7200.0,
        "queues": "default", "threads": 3, "processes": 2, "history_records": 100, "history_mb": 2,
        "zone": "east", "advertise": "host", "shutdown_delay_s": 1.0,
        "log_level": "info",
        "log_format": "json",
        "logs_url": "https://logs/{run}", "trace_url": "https://traces/{trace}",
    }  # fmt: skip
    assert set(values) == set(OPTIONS)
    assert not any(getattr(NodeConfig(), name) == value for name, value in values.items())
    environ = {OPTIONS[name].environment: str(value) for name, value in values.items()}
    lines = [f"{OPTIONS[name].table}.{name} = {value!r}".lstrip(".") for name, value in values.items()]
    (tmp_path / "file").mkdir()
    (tmp_path / "file/coterie.toml").write_text("\n".join(lines))
    for given in (
        resolve(values, {}, tmp_path),
        resolve({}, environ, tmp_path),
        resolve({}, {}, tmp_path / "file"),
    ):
        assert given[0] == NodeConfig(**values)  # type: ignore[arg-type]
