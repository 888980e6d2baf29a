"""A release removes a field from the arguments of a task: the check rejects it, and the doctor names it."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest
from virtual import deploy, on_cluster

from coterie import App, Workflow
from coterie._ops.admin.run_changes import retry_runs
from coterie._ops.doctor.checks import Finding
from coterie._ops.doctor.doctor import doctor
from coterie.testing import Cluster
from coterie.testing.review.compatibility import compare


@dataclass
class OldUser:
    name: str
    fax: str = ""


@dataclass
class NewUser:
    name: str


class OpenUser(pydantic.BaseModel, extra="allow"):
    name: str


def release(user_type: Any) -> App:
    app = App("mail")

    @app.task
    async def greet(user: user_type) -> str:
        return f"hello {user.name}"

    return app


@pytest.mark.parametrize(
    ("old", "new"), [(OldUser, NewUser), (list[OldUser], list[NewUser]), (OldUser | None, NewUser | None)]
)
def test_the_check_rejects_a_removed_field_and_accepts_an_added_one(old: Any, new: Any) -> None:
    (removal,) = compare(release(old), release(new))
    assert removal.verdict == "breaks"
    assert "`fax`" in removal.reason
    assert "retry TARGET --task greet --accept-changes" in removal.reason
    assert "version=" in removal.reason
    (addition,) = compare(release(new), release(old))
    assert addition.verdict == "compatible"


def test_the_check_names_a_removed_parameter() -> None:
    new = App("mail")

    @new.task
    async def greet() -> str:
        return "hello"

    (removal,) = compare(release(str), new)
    assert removal.verdict == "breaks"
    assert "`user`" in removal.reason
    assert "--accept-changes" in removal.reason


def test_the_check_accepts_a_model_that_keeps_unknown_fields() -> None:
    (change,) = compare(release(OldUser), release(OpenUser))
    assert change.verdict == "compatible"


async def findings_about_runs(cluster: Cluster) -> list[Finding]:
    report = await doctor(cluster.nodes[0].runtime)
    return [each for each in report.findings if each.area == "workflows"]


@on_cluster(release(OldUser), needs_virtual_time=True)
async def test_the_doctor_names_the_field_and_a_command_that_helps(cluster: Cluster) -> None:
    await cluster.app.declared(Workflow)["greet"].options(id="1", after_s=100).start(OldUser("ada", "555"))
    await deploy(cluster, release(NewUser))
    node = cluster.nodes[0]
    await asyncio.sleep(300)
    (finding,) = await findings_about_runs(cluster)
    assert "'fax'" in finding.summary
    assert finding.command == "coterie runs retry TARGET --task=greet@1 --status queued --accept-changes"
    outcome = await retry_runs(node.runtime, task="greet@1", status=("queued",), accept_changes=True)
    assert outcome.changed == ["greet/1"]
    await asyncio.sleep(300)
    assert not await findings_about_runs(cluster)
