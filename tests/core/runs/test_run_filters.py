"""Generated filters select the same runs on each storage as a plain model does."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any

import msgspec
import pytest
from seeds import SEED, few_or_all
from virtual import on_cluster

from coterie import App
from coterie._core.ports.fingerprints import fingerprint_of
from coterie._core.ports.run_table import ErrorGroup
from coterie._core.ports.store import ABSENT
from coterie._core.ports.wire import to_failure
from coterie._core.runs import transitions
from coterie._core.runs.causes import Cause
from coterie._core.runs.state import Parent, Routing, RunRecord, RunRequest
from coterie._ops.admin.runs import run_chart, run_errors, suggest_filter
from coterie.errors import InvalidArgument

app = App("shop")

TEXTS = ["a", "A", "a-b", "a/b", "ä", "%", "_", "\\", '"', "'; --", "coterie.", "$1", "{0}", "2F", "NULL"]
VALUES = [*TEXTS, 42, "42", -1, 0.5, 2.0, 1e16, 1e-7, True, "true", "True"]
STATUSES = ["queued", "running", "retrying", "done", "failed"]
TIMES = [100, 100.25, 101, 102]


@app.task
async def send() -> None:
    pass


@dataclass
class Run:
    """What the model knows of a run."""

    task: str
    version: int
    id: str
    status: str
    queue: str
    created: float
    user: str
    value: object
    error: Exception
    is_child: bool = False

    @property
    def time(self) -> float:
        if self.status in {"done", "failed"}:
            return self.created + 1
        return self.created

    @property
    def error_type(self) -> str:
        if self.status in {"retrying", "failed"}:
            return type(self.error).__name__
        return ""

    def matches(self, name: str, wanted: Any) -> bool:
        tests = {
            "task": lambda: wanted in {self.task, f"{self.task}@{self.version}"},
            "status": lambda: self.status in wanted,
            "queue": lambda: wanted == (self.queue or "default"),
            "error": lambda: self._has_error(wanted),
            "arguments": lambda: all(self._has_argument(*each) for each in wanted.items()),
            "attributes": lambda: wanted == {"user": self.user},
            "since": lambda: self.time >= wanted.timestamp(),
            "until": lambda: self.time < wanted.timestamp(),
            "search": lambda: wanted in f"{self.task}/{self.id}",
            "top_level": lambda: not self.is_child,
        }
        return tests[name]()

    def _has_error(self, wanted: str) -> bool:
        name, _, text = wanted.partition(": ")
        return bool(self.error_type) and name in {"", self.error_type} and text in str(self.error)

    def _has_argument(self, name: str, value: object) -> bool:
        text = as_text(value).lower() if isinstance(self.value, bool) else as_text(value)
        return name in {"value", "order.items.0", "order.items.-1"} and text == as_text(self.value)

    def record(self) -> RunRecord:
        arguments = {"value": self.value, "order": {"items": [self.value]}, "empty": [], "nul": "\0"}
        request = RunRequest(
            arguments=msgspec.msgpack.encode(arguments),
            digest=b"",
            created=self.created,
            attributes={"user": self.user},
            parent=Parent("order/1", "") if self.is_child else None,
        )
        workflow = f"{self.task}@{self.version}".removesuffix("@1")
        run = transitions.create(workflow, self.id, request, Routing(queue=self.queue), begins_at=0)
        if self.status == "queued":
            return run
        run = transitions.claim(run, owner="one", node="one", now=self.created)
        if self.status == "retrying":
            return transitions.back_off(
                run, until=500, next_attempt=2, error=f"{self.error_type}: {self.error}"
            )
        if self.status == "done":
            return transitions.succeed(run, now=self.time, result=b"", journal=b"")
        if self.status == "failed":
            cause = Cause.of(to_failure(self.error))
            return transitions.fail(run, now=self.time, cause=cause, journal=b"", attempts=1)
        return run


def as_text(value: object) -> str:
    if value is True:
        return "true"
    return str(value)


def generate_run(random: Random, number: int) -> Run:
    return Run(
        task=random.choice(["send", "sender", "send-all"]),
        version=random.choice([1, 2]),
        id=f"{number}{random.choice(TEXTS)}",
        status=random.choice(STATUSES),
        queue=random.choice(["", "mail", "mail2"]),
        created=random.choice(TIMES),
        user=random.choice(TEXTS),
        value=VALUES[number % len(VALUES)],
        error=random.choice([OSError, ValueError])(f"no {random.choice(TEXTS)}"),
        is_child=random.choice([False, True]),
    )


CONDITIONS: dict[str, list[Any]] = {
    "task": ["send", "send@1", "send@2", "sender", "sen_", "'; --"],
    "status": [["done"], ["running"], ["failed", "retrying"], ["queued", "done", "failed"]],
    "queue": ["default", "mail", "%"],
    "error": ["OSError", "Error", "ValueError: a", *(f": {text}" for text in TEXTS)],
    "arguments": [
        *({"value": value} for value in VALUES),
        *(
            {name: 42}
            for name in ["order.items.0", "order.items.-1", "order.items.1", "value.0", "'", "coterie."]
        ),
        {"empty": "[]"},
        {"value": 42, "order.items.0": "a"},
    ],
    "attributes": [{"user": text} for text in TEXTS],
    "since": [datetime.fromtimestamp(time, UTC) for time in TIMES],
    "until": [datetime.fromtimestamp(time, UTC) for time in TIMES],
    "search": [*TEXTS, "send/1", "shop", "a/"],
    "top_level": [True],
}


def generate_filters(random: Random, combinations: int) -> list[dict[str, Any]]:
    """Return each condition by itself, and some combinations."""
    filters = [{name: value} for name, values in CONDITIONS.items() for value in values]
    for _ in range(combinations):
        names = random.sample(list(CONDITIONS), random.choice([2, 2, 3]))
        filters.append({name: random.choice(CONDITIONS[name]) for name in names})
    return [{}, *filters]


async def store(model: list[Run]) -> None:
    runs = send._definition.runs()
    commits = [runs.storage.change(None, ABSENT, run.record()) for run in model]
    await asyncio.gather(*map(runs.store.commit, commits))


async def store_failures(messages: list[str]) -> None:
    await store(
        [
            Run("shop.tasks.charge", 1, str(number), "failed", "payments", 100, "ada", 0, OSError(text))
            for number, text in enumerate(messages)
        ]
    )


def is_in_group(run: Run, group: ErrorGroup, groups: list[ErrorGroup]) -> bool:
    fingerprint = fingerprint_of(str(run.error))
    if group.fingerprint:
        return fingerprint == group.fingerprint
    return all(fingerprint != each.fingerprint for each in groups)


async def in_pages(given: dict[str, Any], limit: int) -> list[str]:
    found = await app.runs(**given).find(limit=limit)
    page = found
    while len(page) == limit:
        page = await app.runs(**given).find(limit=limit, after=page[-1].cursor)
        found = found + page
    return [run.id for run in found]


@pytest.mark.ci
@few_or_all("combinations", 40, 500)
async def test_pages_counts_and_error_groups_agree_with_a_model(engine_url: str, combinations: int) -> None:
    random = Random(SEED)
    model = [generate_run(random, number) for number in range(72)]
    model.sort(key=lambda run: (run.created, f"{run.record().path}/"), reverse=True)
    async with app.connect(engine_url) as connection:
        await store(model)
        for given in generate_filters(random, combinations):
            expected = [run for run in model if all(run.matches(*each) for each in given.items())]
            assert await in_pages(given, 1 + len(expected) // 3) == [run.id for run in expected], given
            assert await app.runs(**given).count() == len(expected), given
            groups = await run_errors(connection.runtime, **given)
            sizes = Counter((run.task, run.status, run.error_type) for run in expected if run.error_type)
            for key, size in sizes.items():
                own = [group for group in groups if (group.task, group.status, group.error) == key]
                members = [run for run in expected if (run.task, run.status, run.error_type) == key]
                assert sum(group.count for group in own) == size, given
                assert {group.message for group in own} <= {str(run.error) for run in members}
                for group in own:
                    messages = [str(run.error) for run in members if is_in_group(run, group, own)]
                    assert group.count == len(messages)
                    assert group.has_other_messages == (len(set(messages)) > 1)
                assert max(group.latest for group in own) == max(run.time for run in members)
            assert sum(group.count for group in groups) == sizes.total(), given
            window: dict[str, Any] = {"since": "1970-01-01T00:01:10", "until": "1970-01-01T00:02"}
            bars = (await run_chart(connection.runtime, **window | given)).bars
            for status in ("done", "failed"):
                ended = Counter(int(run.time) for run in expected if run.status == status)
                assert Counter({bar.at: getattr(bar, status) for bar in bars}) == ended, given


async def test_error_groups_separate_messages_but_not_ids(engine_url: str) -> None:
    async def groups_of(error: str) -> list[ErrorGroup]:
        groups = await run_errors(connection.runtime, error=error)
        for group in groups:
            assert await app.runs(error=group.selector).count() == group.count
        return groups

    messages = [f"HTTP 503 für order {id_}\n" for id_ in (7, 402, 503, "ab-3f", "ada@example.com")]
    messages += ["HTTP 502 für order 7\n"] * 4 + ["402 card declined"] * 3 + [""] * 2
    messages += [f"no user {name}" for name in "abcdefgä"]
    async with app.connect(engine_url) as connection:
        await store_failures(messages)
        rest, *common = await groups_of("")
        assert [group.count for group in (rest, *common)] == [7, 5, 4, 3, 2, 1]
        assert [group.has_other_messages for group in common] == [True, False, False, False, False]
        assert all(group.fingerprint == fingerprint_of(group.message) for group in common)
        assert [group.count for group in await groups_of(rest.selector)] == [2, 1, 1, 1, 1, 1]
        assert [group.count for group in await groups_of(": order 7")] == [4, 1]


async def test_a_filter_that_matches_nothing_gets_a_suggestion() -> None:
    async with app.connect("memory://") as connection:
        await store_failures(["503 busy"])
        suggest = partial(suggest_filter, connection.runtime)
        assert await suggest(task="charge", error="503") == {"task": "shop.tasks.charge", "error": ": 503"}
        assert await suggest(queue="paymnets") == {"queue": "payments"}
        assert await suggest(error="OsEror: busy") == {"error": "OSError: busy"}
        assert await suggest(task="charge", error="404") == {}


@on_cluster(app)
async def test_a_filter_that_makes_no_sense_is_refused() -> None:
    filters: list[dict[str, Any]] = [
        {"workflow": "send"},
        {"task": "send@coterie."},
        {"status": "lost"},
        {"status": 1},
        {"error": "no such customer"},
        {"error": "OSError@"},
        {"arguments": {"value": [1]}},
        {"arguments": {str(number): 1 for number in range(21)}},
        {"since": "yesterday"},
    ]
    for text in ("\0", "\ud800"):
        filters += [{name: text} for name in CONDITIONS]
        filters += [{"arguments": {"a": text}}, {"arguments": {text: "a"}}, {"attributes": {"user": text}}]
    for given in filters:
        with pytest.raises(InvalidArgument):
            await app.runs(**given).count()
    for cursor in ("a", "ä", "AAAA", "'; --"):
        with pytest.raises(InvalidArgument, match="invalid cursor"):
            await app.runs().find(after=cursor)


@pytest.mark.ci
async def test_top_level_runs_are_found_across_long_times_with_only_children(engine_url: str) -> None:
    def run(age_s: int, *, is_child: bool) -> Run:
        return Run("send", 1, f"{age_s}-{is_child}", "done", "", 1e9 - age_s, "ada", 0, OSError(), is_child)

    ages = [3**power for power in range(1, 18)]
    async with app.connect(engine_url):
        await store([run(age_s, is_child=False) for age_s in ages[::2]])
        await store([run(age_s - 1, is_child=True) for age_s in ages])
        for limit in (1, 2, 100):
            found = await app.runs(top_level=True).find(limit=limit)
            assert [each.id for each in found] == [f"{age_s}-False" for age_s in ages[::2]][:limit]
