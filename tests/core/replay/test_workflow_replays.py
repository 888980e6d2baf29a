"""Recorded runs are played against other code, which is told what it may not change."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
from payload_codecs import Encrypting
from virtual import simulate

from coterie import App, Workflow, gather, now, patched, receive, sleep, step
from coterie._ops.admin.runs import runs_of
from coterie.errors import InvalidArgument
from coterie.testing import Cluster, replay_workflows
from coterie.testing.replays import RecordedRuns, record_run

Body = Callable[..., Any]


class Declined(Exception):
    """The bank says no."""


@dataclass
class Receipt:
    cents: int
    at: datetime


done: list[str] = []


async def reserve(sku: str) -> int:
    done.append(f"reserve {sku}")
    return 1


async def release(sku: str) -> None: ...


async def charge(cents: int) -> Receipt:
    done.append(f"charge {cents}")
    if cents > 100:
        raise Declined("too much")
    return Receipt(cents, datetime(2026, 1, 1, tzinfo=UTC))


async def refund(cents: int) -> None: ...


async def thank(name: str) -> None:
    done.append(f"thank {name}")


approved = App("shop").signal("approved", bool)


def program(body: Body, codec: Any = None, **options: Any) -> App:
    app = App("shop", payload_codec=codec)
    app.error(Declined)
    app.signal("approved", bool)
    app.workflow(name="checkout", **options)(body)
    return app


def recorded(folder: Path, app: App, *runs: tuple[Any, ...]) -> Path:
    """Run workflows until they end or wait for a signal, and return the file with what they did."""

    async def record() -> RecordedRuns:
        async with Cluster(app, nodes=1) as cluster:
            checkout, runtime = app.declared(Workflow)["checkout"], cluster.nodes[0].runtime
            handles = [
                await checkout.options(id=str(number)).start(*given) for number, given in enumerate(runs)
            ]
            await asyncio.sleep(1)
            found = [await record_run(runs_of(runtime), handle.path) for handle in handles]
            return RecordedRuns(app=app.name, runs=tuple(found))

    file = folder / "runs.json"
    file.write_text(simulate(record).to_json())
    done.clear()
    return file


def replay(app: App, file: Path) -> None:
    asyncio.run(replay_workflows(app, file))


async def checkout(sku: str, cents: int) -> str:
    await step(reserve, sku, undo=release)
    receipt = await step(charge, cents, undo=refund)
    await gather(step(thank, "ada"), step(thank, "bob"))
    await sleep(0.001)
    if cents == 7:
        await receive(approved)
    return f"{receipt.cents} at {receipt.at.year}, {now().year > 2000}"


RUNS = ("tea", 5), ("cup", 500), ("pot", 7)
"""One that is done, one that has failed, and one that waits for a signal."""


def test_exported_runs_replay_on_unchanged_code_without_repeating_effects(tmp_path: Path) -> None:
    file = recorded(tmp_path, program(checkout), *RUNS)
    runs = msgspec.json.decode(file.read_bytes())["runs"]
    assert [(run["run"], run["status"], len(run["steps"])) for run in runs] == [
        ("checkout/0", "done", 5),
        ("checkout/1", "failed", 4),
        ("checkout/2", "waiting", 5),
    ]
    assert runs[0]["arguments"] == {"sku": "tea", "cents": 5}
    assert runs[1]["steps"][1]["error"]["message"] == "too much"
    replay(program(checkout), file)
    assert done == []


async def longer(sku: str, cents: int, gift: bool = False) -> str:
    told = await checkout(sku, cents)
    await step(thank, "cleo")
    return told


async def renamed(sku: str, cents: int) -> str:
    await step(reserve, sku, undo=release)
    return await step(thank, "eve")  # type: ignore[return-value]


async def other_arguments(sku: str, cents: int) -> None:
    await step(reserve, sku.upper(), undo=release)


async def shorter(sku: str, cents: int) -> None:
    await step(reserve, sku, undo=release)
    with suppress(Declined):
        await step(charge, cents, undo=refund)


async def side_by_side(sku: str, cents: int) -> None:
    async def buy() -> None:
        await step(reserve, sku, undo=release)

    await gather(buy(), buy())


async def without_undo(sku: str, cents: int) -> None:
    await step(reserve, sku)
    await step(charge, cents, undo=refund)


async def without_cents(sku: str) -> None: ...


async def with_a_bug(sku: str, cents: int) -> None:
    await step(reserve, sku, undo=release)
    raise KeyError(sku)


async def declining(sku: str, cents: int) -> None:
    await checkout(sku, cents)
    raise Declined("after all")


def _charge(cents: int) -> Any:
    async def charge(cents: int) -> int:
        return cents

    return charge


async def another_type(sku: str, cents: int) -> None:
    await step(reserve, sku, undo=release)
    await step(_charge(cents), cents, undo=refund)


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (longer, ""),
        (renamed, "checkout/0: step 2 is 'thank' now, but was 'charge' when it ran"),
        (other_arguments, "checkout/0: step 1 is 'reserve' now, but had other arguments when it ran"),
        (shorter, "checkout/0: step 3, 'thank', is recorded, but the body skips it"),
        (
            side_by_side,
            "checkout/0: step 2 is 'reserve' now, but was 'charge' when it ran",
        ),
        (without_undo, "checkout/1: step 1, 'reserve', was undone, but has no undo now"),
        (without_cents, "checkout/2: checkout version 1 cannot continue it: .* unknown field `cents`"),
        (with_a_bug, "checkout/2: the body raised KeyError: 'tea'|'cup'|'pot'"),
        (declining, "checkout/0: it had succeeded, but now fails with Declined: after all"),
        (another_type, "checkout/0: the result of the step 'charge' no longer fits its type"),
    ],
)
def test_replay_detects_incompatible_code_changes(body: Body, says: str, tmp_path: Path) -> None:
    file = recorded(tmp_path, program(checkout), *RUNS)
    if not says:
        replay(program(body), file)
        return
    with pytest.raises(AssertionError, match=says):
        replay(program(body), file)
    assert done == []


async def polite(sku: str, cents: int) -> None:
    if patched("polite"):
        await step(thank, sku)
    await step(reserve, sku)


def test_replay_reports_removed_versions_and_patches(tmp_path: Path) -> None:
    file = recorded(tmp_path, program(polite, patches=("polite",)), ("tea", 5))
    replay(program(polite, patches=("polite", "later")), file)
    with pytest.raises(
        AssertionError, match="the run began with the patches polite, but this version does not declare"
    ):
        replay(program(polite), file)
    with pytest.raises(AssertionError, match="does not declare checkout version 1 any more"):
        replay(program(polite, version=2), file)


def test_an_export_has_decoded_values_and_needs_no_payload_codec(tmp_path: Path) -> None:
    file = recorded(tmp_path, program(checkout, Encrypting()), ("secret tea", 5))
    assert "secret tea" in file.read_text()
    replay(program(checkout), file)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[]", "does not contain recorded runs"),
        ('{"coterie_runs": 3, "app": "shop", "runs": []}', "another version of Coterie"),
        ('{"coterie_runs": 2, "app": "bank", "runs": []}', "runs of the app 'bank', not of 'shop'"),
        ('{"coterie_runs": 2, "app": "shop", "runs": []}', "has no runs to check"),
    ],
)
def test_an_export_that_proves_nothing_is_refused(text: str, says: str, tmp_path: Path) -> None:
    (tmp_path / "runs.json").write_text(text)
    with pytest.raises(InvalidArgument, match=says):
        replay(program(checkout), tmp_path / "runs.json")
