"""The forms for starts and signals follow the declared types."""

import enum
from dataclasses import dataclass
from datetime import date
from pathlib import Path

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr
from virtual import on_cluster

from coterie import App, receive
from coterie._ops.admin.forms import FormField, run_forms
from coterie._ops.admin.run_changes import signal_runs, start_run
from coterie.errors import InvalidArgument
from coterie.testing import Cluster

app = App("forms")
pin = app.signal("pin", str)
app.update("rename", str, answer=str)


class Plan(enum.Enum):
    FREE = "free"
    PRO = "pro"


class Login(BaseModel):
    user: str = Field(alias="userName")
    key: SecretStr = SecretStr("default-secret")


@dataclass
class Tree:
    left: Tree | None = None


@app.workflow(name="enrol")
async def enrol_before() -> None: ...


@app.workflow(version=2)
async def enrol(
    *,
    login: Login,
    plan: Plan,
    day: date | None,
    file: Path,
    tags: list[int],
    tree: Tree,
    api_token: str = "t-1",
) -> None:
    """Add a customer.

    More details.
    """
    await receive(pin)


def inputs(field: FormField) -> dict[str, FormField]:
    """Return the fields that a user fills in, by their dotted names."""
    if field.kind != "object":
        return {field.name: field}
    return {f"{field.name}.{name}": each for part in field.parts for name, each in inputs(part).items()}


@on_cluster(app)
async def test_the_fields_of_the_newest_version_are_enough_to_start_it(cluster: Cluster) -> None:
    runtime = cluster.nodes[0].runtime
    forms = await run_forms(runtime)
    [start] = forms.starts
    assert (start.name, start.doc) == ("enrol", "Add a customer.")
    fields = {name.removeprefix("value."): each for name, each in inputs(start.value).items()}
    assert {name: (each.kind, each.type, each.is_required) for name, each in fields.items()} == {
        "login.userName": ("text", "str", True),
        "login.key": ("text", "SecretStr", False),
        "plan": ("choice", "Plan", True),
        "day": ("text", "date | None", True),
        "file": ("text", "Path", True),
        "tags": ("json", "list[int]", True),
        "tree.left": ("json", "Tree | None", False),
        "api_token": ("text", "str", False),
    }
    assert [name for name, each in fields.items() if each.is_secret] == ["login.key", "api_token"]
    assert not [each for each in (b"default-secret", b"t-1") if each in msgspec.json.encode(forms)]
    assert fields["plan"].choices == ['"free"', '"pro"']

    given = {"login": {"userName": "ada"}, "plan": "pro", "file": "a.pdf", "tags": [], "tree": {}}
    started = await start_run(
        runtime, "enrol", msgspec.json.encode(given | {"day": fields["day"].example}).decode()
    )
    assert [(each.name, each.value.kind) for each in forms.signals] == [("pin", "text")]
    with pytest.raises(InvalidArgument, match="write the real value"):  # As the form's command shows it.
        await signal_runs(runtime, "pin", '"(secret)"', (started.run,))
