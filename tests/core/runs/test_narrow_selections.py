"""An action must not touch more than the operator has asked for."""

import asyncio

import pytest
from click.testing import CliRunner
from virtual import on_cluster

from coterie import App, Retry, step
from coterie._ops.admin.runs import run_errors
from coterie._ops.cli.runs import delete
from coterie.errors import InvalidArgument
from coterie.testing import Cluster

app = App("shop")


class Mailer:
    class KeyError(Exception):  # noqa: A001
        pass


@app.task(retry=Retry(attempts=1))
async def fail(is_built_in: bool) -> None:
    if is_built_in:
        raise KeyError
    raise Mailer.KeyError


@app.workflow
async def parent() -> None:
    await step(fail, is_built_in=True)


@on_cluster(app)
async def test_classes_with_the_same_name_can_be_told_apart(cluster: Cluster) -> None:
    await asyncio.gather(fail(True), fail(True), fail(False), return_exceptions=True)
    assert await app.runs(error="KeyError").count() == 3
    assert await app.runs(error="Mailer.KeyError").count() == 1
    groups = await run_errors(cluster.nodes[0].runtime)
    assert [await app.runs(error=group.error).count() for group in groups] == [2, 1]


@on_cluster(app)
async def test_a_failed_child_is_kept_for_the_retry_of_its_parent() -> None:
    await asyncio.gather(parent(), return_exceptions=True)
    assert (await app.runs(task="fail").delete()).refused
    assert (await app.runs(task="parent").delete()).changed
    assert (await app.runs(task="fail").delete()).changed


@on_cluster(app)
async def test_an_empty_condition_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="task is empty"):
        await app.runs(task="", status="failed").delete()


def test_an_empty_option_is_refused() -> None:
    assert (
        "must not be empty" in CliRunner().invoke(delete, ["shop", "--task", "", "--status", "failed"]).output
    )
