"""`runs show` tells what each step got, returned and raised, and displays no secret."""

import asyncio
import json
import math
from collections import Counter
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr
from virtual import deploy, on_cluster

from coterie import App, Retry, Transaction, gather, receive, step
from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.maps import put_entry, scan_map
from coterie._ops.admin.run_advice import recommended_action
from coterie._ops.admin.run_changes import fork_runs
from coterie._ops.admin.run_details import run_output, run_values, show_run
from coterie._ops.admin.runs import list_runs, runs_of
from coterie.errors import InvalidArgument, Parked, RemoteError
from coterie.testing import Cluster

app = App("papers")
calls = Counter[str]()
PIN = "correct-horse"
QUICKLY = Retry(attempts=20, base_s=0.01, longest_s=0.01)


class Account(BaseModel):
    user: str
    pin: SecretStr


@dataclass
class Session:
    account: Account
    access_token: str
    url: str


accounts = app.map("accounts", Account)
approved = app.signal("approved", str)
logged_in = app.signal("logged_in", Account)
latest = app.query("latest", Account)
history = app.output("history", Account)


@pytest.fixture(autouse=True)
def reset_calls() -> None:
    calls.clear()


def runtime_of(cluster: Cluster) -> Runtime:
    return cluster.nodes[0].runtime


async def story(cluster: Cluster, run: str) -> list[tuple[str, object, object]]:
    """Return the name, the arguments and the result of each step."""
    values = (await run_values(runtime_of(cluster), run)).steps
    rows = []
    for each in (await show_run(runtime_of(cluster), run)).steps:
        texts = msgspec.structs.astuple(values[each.position]) if each.position in values else (None, None)
        arguments, result = (text and json.loads(text) for text in texts)
        rows.append((each.step, arguments, result))
    return rows


async def count(words: list[str], *, client: object = None) -> int:
    return len(words)


@app.transactional
async def store(tx: Transaction, name: str) -> str:
    return name.upper()


async def flaky(failures: int) -> str:
    calls["flaky"] += 1
    if calls["flaky"] <= failures:
        raise KeyError(f"vat {calls['flaky']}")
    return "fine"


translate = app.task(name="translate", retry=QUICKLY)(flaky)
slowly = app.task(name="slowly", retry=Retry(attempts=5, base_s=3000, longest_s=3000))(flaky)


@app.workflow
async def ingest(name: str) -> None:
    words = [name]
    counting = step(count, words)
    words.append("later")
    await counting
    await step(partial(count, client=object()), words, key="client")
    await receive(approved)
    await step(store, name)


@on_cluster(app)
async def test_steps_show_their_arguments_at_the_time_of_the_call_and_their_results(cluster: Cluster) -> None:
    run = await ingest.options(id="1").start("a")
    await run.signal(approved, "by ada")
    await run.result()
    assert await story(cluster, "ingest/1") == [
        ("count", {"words": ["a"]}, 1),
        ("count", {"words": ["a", "later"]}, 2),
        ("signal approved", None, "by ada"),
        ("store", {"name": "a"}, "A"),
    ]


@on_cluster(app)
async def test_results_still_appear_after_the_code_has_changed(cluster: Cluster) -> None:
    run = await ingest.options(id="1").start("a")
    await run.signal(approved, "by ada")
    await run.result()
    changed = App("papers")

    @changed.workflow(name="ingest")
    async def other(name: str) -> None:
        await step(flaky, 0)

    await deploy(cluster, changed)
    assert [row[1:] for row in await story(cluster, "ingest/1")] == [
        (None, 1),
        (None, 2),
        (None, "by ada"),
        (None, "A"),
    ]


@app.workflow
async def family() -> None:
    await step(translate, 2)
    await step(translate.options(id="a b/c"), 0)
    await step(translate.start, 0)
    calls.clear()
    await gather(step(slowly, 9), receive(approved))


@on_cluster(app, needs_virtual_time=True)
async def test_parents_and_children_link_to_each_other(cluster: Cluster) -> None:
    await family.options(id="1").start()
    await asyncio.sleep(5)
    runtime = runtime_of(cluster)
    steps = (await show_run(runtime, "family/1")).steps[:4]
    assert [each.child_status for each in steps] == ["done", "done", "done", "retrying"]
    assert [(await show_run(runtime, each.child or "")).parent for each in steps] == ["family/1"] * 4
    assert (steps[0].attempts, len(steps[0].failed_attempts)) == (3, 2)
    assert "KeyError" in steps[3].failed_attempts[-1].traceback
    await fork_runs(runtime, ("family/1",), from_step="3", id_="2")
    copies = (await show_run(runtime, "family/2")).steps[:2]
    assert [each.child for each in copies] == [None, steps[1].child]  # No link is better than a wrong one.


@app.workflow
async def with_step(failures: int, pause_s: float) -> str:
    return await step(flaky, failures, retry=Retry(attempts=20, base_s=pause_s, longest_s=pause_s))


@pytest.mark.parametrize("kind", ["translate", "with_step"])
@on_cluster(app)
async def test_the_first_and_the_latest_failed_attempts_are_kept(cluster: Cluster, kind: str) -> None:
    if kind == "translate":
        await translate.options(id="1").run(7)
    else:
        await with_step.options(id="1").run(7, 0.01)
    (only,) = (await show_run(runtime_of(cluster), f"{kind}/1")).steps
    assert only.attempts == 8
    assert [(each.number, each.error, each.traceback) for each in only.failed_attempts] == [
        (number, f"KeyError: 'vat {number}'", "") for number in (1, 4, 5, 6, 7)
    ]


@pytest.mark.parametrize("kind", ["slowly", "with_step"])
@on_cluster(app, needs_virtual_time=True)
async def test_a_run_that_is_retrying_shows_the_traceback(cluster: Cluster, kind: str) -> None:
    if kind == "slowly":
        await slowly.options(id="1").start(9)
    else:
        await with_step.options(id="1").start(9, 3000)
    await asyncio.sleep(1)
    detail = await show_run(runtime_of(cluster), f"{kind}/1")
    assert "in flaky" in (detail.traceback or "")
    assert [(each.attempts, len(each.failed_attempts)) for each in detail.steps] == [(2, 1)]


@app.workflow
async def buggy_body() -> None:
    raise ZeroDivisionError


@on_cluster(app)
async def test_a_parked_run_shows_the_traceback_of_its_body(cluster: Cluster) -> None:
    with pytest.raises(Parked):
        await buggy_body.options(id="1").run()
    assert "in buggy_body" in ((await show_run(runtime_of(cluster), "buggy_body/1")).traceback or "")


async def log_in(account: Account) -> Session:
    await history.write(account)
    await latest.report(account)
    return Session(account, "t-123456", "postgresql://ada:hunter2@db/shop")


async def unlock(code: str) -> None: ...


@app.workflow
async def synchronize(account: Account) -> Session:
    session = await step(log_in, account)
    other = await receive(logged_in)
    await step(unlock, other.pin.get_secret_value())
    return session


async def all_displayed(runtime: Runtime) -> str:
    run = "synchronize/1"
    answers: list[Any] = [
        await list_runs(runtime, with_arguments=True),
        await run_values(runtime, run),
        await run_output(runtime, run),
        await scan_map(runtime, "accounts"),
    ]
    texts = [msgspec.json.encode(each).decode() for each in answers]
    assert all("ada" in text for text in texts)
    return " ".join(texts)


@on_cluster(app)
async def test_no_secret_is_displayed(cluster: Cluster) -> None:
    account = Account(user="ada", pin=SecretStr(PIN))
    await accounts.put("a", account)
    run = await synchronize.options(id="1").start(account)
    await run.signal(logged_in, Account(user="bob", pin=SecretStr("battery-staple")))
    await run.result()
    displayed = await all_displayed(runtime_of(cluster))
    assert [each for each in (PIN, "battery-staple", "t-123456", "hunter2") if each in displayed] == []


class Login(NamedTuple):
    user: str
    password: str


class Form(BaseModel):
    password: str = Field(alias="pw")


async def fetch_account() -> Account:
    return Account(user="ada", pin=SecretStr(PIN))


async def send(anything: dict[str, str]) -> None: ...


@app.workflow
async def careless(login: Login, form: Form, api_key: str) -> str:
    pin = (await step(fetch_account)).pin.get_secret_value()
    await step(send, {"header": f"Bearer {pin}", pin: api_key})
    return pin


@on_cluster(app)
async def test_a_secret_stays_masked_wherever_the_run_passes_it(cluster: Cluster) -> None:
    await careless.options(id="1").run(Login("ada", "in-a-tuple"), Form(pw="aliased"), "renamed")
    answers = await run_values(runtime_of(cluster), "careless/1")
    displayed = msgspec.json.encode(answers).decode()
    assert "Bearer (secret)" in displayed
    assert [each for each in (PIN, "in-a-tuple", "aliased", "renamed") if each in displayed] == []


@pytest.mark.parametrize("version", [1, 2])
@on_cluster(app)
async def test_a_secret_stays_masked_if_the_value_no_longer_fits_its_type(
    cluster: Cluster, version: int
) -> None:
    await synchronize.options(id="1").start(Account(user="ada", pin=SecretStr(PIN)))
    changed = App("papers")

    @changed.workflow(name="synchronize", version=version)
    async def other(account: Account, region: str) -> None: ...

    await deploy(cluster, changed)
    values = await run_values(runtime_of(cluster), "synchronize/1")
    assert json.loads(values.arguments or "") == {"account": {"user": "ada", "pin": "(secret)"}}


@on_cluster(app)
async def test_an_edit_cannot_replace_a_secret_with_its_mask(cluster: Cluster) -> None:
    await accounts.put("a", Account(user="ada", pin=SecretStr(PIN)))
    (entry,) = (await scan_map(runtime_of(cluster), "accounts")).entries
    with pytest.raises(InvalidArgument, match="would replace a secret"):
        await put_entry(runtime_of(cluster), "accounts", "a", entry.value or "")


async def divide(amount: float) -> float:
    return amount * 0


@app.workflow
async def calculate() -> None:
    await step(divide, math.inf)


@on_cluster(app)
async def test_numbers_that_json_lacks_are_shown_as_text(cluster: Cluster) -> None:
    await calculate.options(id="1").run()
    assert await story(cluster, "calculate/1") == [("divide", {"amount": "inf"}, "nan")]


async def text(size: int) -> str:
    return "x" * size


@app.workflow
async def wordy() -> None:
    await step(text, 20_000)
    for _ in range(150):
        await step(text, 15_000)


@on_cluster(app, needs_virtual_time=True)
async def test_the_values_that_a_node_returns_are_bounded(cluster: Cluster) -> None:
    await wordy.options(id="1").run()
    results = [result for _, _, result in await story(cluster, "wordy/1")]
    assert results[:2] == ["(too large to show)"] * 2
    assert results[-1] == "x" * 15_000


@app.workflow
async def fan_out(is_child: bool) -> None:
    for _ in range(10):
        await step(translate if is_child else flaky, 0, name="translate")


@on_cluster(app, needs_virtual_time=True)
async def test_the_link_to_a_child_takes_at_most_50_bytes(cluster: Cluster) -> None:
    sizes = []
    for is_child in (False, True):
        await fan_out.options(id=str(is_child)).run(is_child)
        sizes.append(len((await runs_of(runtime_of(cluster)).read(f"fan_out/{is_child}")).progress.journal))
    assert 0 < sizes[1] - sizes[0] <= 10 * 50


async def release(failures: int) -> None: ...


@app.workflow
async def checkout(has_undo: bool) -> None:
    await step(flaky, 0, undo=release if has_undo else None)
    await step(flaky, 9, retry=Retry(attempts=1))


@pytest.mark.parametrize(("has_undo", "expected"), [(False, "retry"), (True, "fork")])
@on_cluster(app)
async def test_the_action_for_a_group_of_runs_works(cluster: Cluster, has_undo: bool, expected: str) -> None:
    with pytest.raises((KeyError, RemoteError)):
        await checkout.run(has_undo)
    action = await recommended_action(runtime_of(cluster), task="checkout", error="KeyError")
    assert action is not None
    assert action.action == expected
