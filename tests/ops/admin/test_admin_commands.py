"""Each query and action of the console has its command, and the command that a preview shows is right."""

import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec
import pytest
from msgspec import inspect as types

from coterie._ops.admin.registry import endpoints
from coterie._ops.cli.extensions import installed_extensions
from coterie._ops.cli.main import main
from coterie._ops.cli.operators import commands

ENDPOINTS = endpoints(tuple(dict.fromkeys(name for each in installed_extensions() for name in each.commands)))
COMMANDS = commands(installed_extensions())
SAMPLES = {
    "value": '"it\'s $(x)"',
    "kind": "election",
    "status": ("parked", "waiting"),
    "attributes": {"a": "b c"},
}


def command_of(words: list[str]) -> tuple[click.Command, list[str]]:
    found: click.Command | None = click.Group(commands=COMMANDS)
    while isinstance(found, click.Group):
        found, words = found.get_command(click.Context(found), words[0]), words[1:]
    assert found is not None
    return found, words


def sample(tp: types.Type, text: str) -> object:
    if isinstance(tp, types.Metadata):
        return sample(tp.type, text)
    if isinstance(tp, types.UnionType):
        return sample(tp.types[0], text)
    if isinstance(tp, types.LiteralType):
        return tp.values[0]
    return {
        types.StrType: text,
        types.DictType: {"order.customer": text},
        types.BoolType: True,
        types.IntType: 7,
        types.FloatType: 7.0,
        types.VarTupleType: (text, "b"),
    }[type(tp)]


@pytest.mark.parametrize("name", ENDPOINTS)
def test_each_admin_endpoint_has_a_command_and_json_types(name: str) -> None:
    endpoint = ENDPOINTS[name]
    command, _ = command_of(endpoint.command.split())
    assert "json_" in [each.name for each in command.params]
    msgspec.json.schema_components([endpoint.arguments, endpoint.result])


@pytest.mark.parametrize("text", ["it's $(x) {y}", "--all"])
@pytest.mark.parametrize("name", [name for name, each in ENDPOINTS.items() if each.acts])
def test_the_command_of_an_action_gets_the_same_arguments(name: str, text: str) -> None:
    endpoint = ENDPOINTS[name]
    fields = msgspec.structs.fields(endpoint.arguments)
    given = {each.name: SAMPLES.get(each.name) or sample(types.type_info(each.type), text) for each in fields}
    if name == "start_run":  # Elsewhere, `arguments` is a filter.
        given["arguments"] = msgspec.json.encode({"sku": text}).decode()
    command, words = command_of(shlex.split(endpoint.preview("my shop.py", given).command)[1:])
    parsed = command.make_context(name, words).params
    assert parsed["target"] == "my shop.py"
    assert {each: parsed[each] for each in given} == given


def below(command: click.Command) -> Iterator[click.Command]:
    if isinstance(command, click.Group):
        for each in command.commands.values():
            yield from below(each)
    else:
        yield command


@pytest.mark.parametrize("name", COMMANDS)
def test_docstrings_give_each_option_its_help_and_each_command_examples(name: str) -> None:
    for command in below(COMMANDS[name]):
        assert [
            each.opts for each in command.params if isinstance(each, click.Option) and not each.help
        ] == []
        assert f"coterie {name}" in str(command.epilog)
        assert "Options:" not in str(command.help)


def test_admin_commands_show_the_configuration_without_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", list(sys.path))

    def run(command: str, *words: str) -> str:
        main([*command.split(), "admin_sample", *words])
        return capsys.readouterr().out

    assert "cards" in run("maps list")
    assert run("services breakers") == "No breaker is open.\n"
