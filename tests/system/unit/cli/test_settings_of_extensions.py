"""The settings of Coterie's own extensions can be given wherever those of the core can."""

from dataclasses import asdict
from pathlib import Path

import pytest
from ops.cli.test_configuration_page import CLUSTER

from coterie._core.kernel.settings.config import OPTIONS
from coterie._core.node.settings import all_options, resolve
from coterie._ops.cli.extensions import installed_extensions

SHARED = {"rows": "cassandra://h", "replies_s": 9.0, "grpc": "127.0.0.1:9000"}
CENTRE = {"edge_maps": "m"}
EDGE = {
    "edge": "wss://c", "sync": "m=a/", "sync_every_s": 60.0, "edge_token": "t",
    "edge_ca": "ca.pem", "edge_certificate": "edge.pem", "local_services": "Display",
}  # fmt: skip


@pytest.mark.parametrize("values", [SHARED | CENTRE, SHARED | EDGE], ids=["centre", "edge"])
def test_each_setting_can_be_given_in_each_place(tmp_path: Path, values: dict[str, object]) -> None:
    extensions = installed_extensions()
    options = all_options(extensions)
    assert {*SHARED, *CENTRE, *EDGE} == options.keys() - OPTIONS.keys()
    assert not any(options[name].default == value for name, value in values.items())
    environ = {options[name].environment: str(value) for name, value in values.items()}
    lines = [f"{options[name].table}.{name} = {value!r}" for name, value in values.items()]
    (tmp_path / "file").mkdir()
    (tmp_path / "file/coterie.toml").write_text("\n".join(lines))
    for given in ((values, {}, tmp_path), ({}, environ, tmp_path), ({}, {}, tmp_path / "file")):
        config, _ = resolve(*given, extensions=extensions)
        found = {name: value for each in config.extensions for name, value in asdict(each).items()}
        assert {name: found[name] for name in values} == values


def test_client_commands_take_the_settings_that_locate_the_cluster() -> None:
    options = all_options(installed_extensions()).values()
    assert {each.name for each in options if each.for_clients} == CLUSTER | {"rows", "edge"}
