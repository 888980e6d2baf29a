"""Schedules that code adds at run time."""

import asyncio
from collections import Counter
from datetime import datetime
from typing import Any

import pytest
from payload_codecs import Encrypting
from virtual import FaultyCluster, entries, until, virtual

from coterie import App, Principal, SchedulePolicy, acting_as, principal, step
from coterie._ops.admin.schedules import pause_schedule, schedules
from coterie._ops.doctor.doctor import doctor
from coterie.errors import AlreadyExists, InvalidArgument, InvalidConfiguration, NotFound, TooLarge

EVERY_TICK = SchedulePolicy(missed="all", overlap="queue")


class UndeliverableError(Exception):
    pass


class Post(FaultyCluster):
    """`sent` has the argument and the principal of each run."""

    def __init__(self, nodes: int = 1, limit: int = 100, codec: Any = None, **options: Any) -> None:
        app = App("post", payload_codec=codec)
        app.error(UndeliverableError)
        self.sent: list[tuple[str, Principal]] = []

        async def send(reader: str) -> None:
            self.sent.append((reader, principal()))
            if reader.startswith("nobody"):
                raise UndeliverableError(reader)
            await asyncio.sleep(30 if reader == "slow" else 0)

        @app.workflow(**options)
        async def letter(reader: str) -> None:
            await step(send, reader, key="only")

        self.letter, self.letters = letter, app.schedules(letter, limit=limit)
        super().__init__(app, nodes)

    def readers(self) -> Counter[str]:
        return Counter(reader for reader, _ in self.sent)


@virtual
async def test_each_tick_has_one_run_while_nodes_die_and_none_after_the_removal() -> None:
    async with Post(2) as c:
        job = await c.letters.add("a/b", "ada", every_s=10, policy=EVERY_TICK)
        for _ in range(8):
            await asyncio.sleep(10 - c.nodes[0]._clock.time() % 10 + 0.004 * len(c.started))
            await c.replace()
        await asyncio.sleep(5)
        await c.letters.remove("a/b")
        await c.letters.remove("a/b")
        await asyncio.sleep(60)
        times = sorted(datetime.fromisoformat(run.id[4:]).timestamp() for run in await c.letter.find())
        assert times == [times[0] + 10 * number for number in range(8)]
        assert set(c.readers()) == {"ada"}
        with pytest.raises(NotFound):
            await job.resume()
        assert not [entry.key for entry in await entries(c.store, c.app) if "schedule" in entry.key]


@virtual
async def test_many_schedules_share_one_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Post(2) as c:
        await asyncio.sleep(1)
        watched, watch = list[str](), c.store.watch
        monkeypatch.setattr(c.store, "watch", lambda prefix: watched.append(prefix) or watch(prefix))
        for number in range(60):
            await c.letters.add(str(number), str(number), cron="0 * * * *", tz="Asia/Kolkata")
        await c.add()
        await asyncio.gather(*(job.trigger() for job in await c.letters.list()))
        await until(lambda: len(c.readers()) == 60)
        assert [prefix for prefix in watched if "schedule" in prefix] == ["post/schedules/letter/"]
        assert len((await schedules(c.nodes[0].runtime)).schedules) == 60
        assert (await schedules(c.nodes[0].runtime, "letter:7")).schedules[0].when.tz == "Asia/Kolkata"


@virtual
async def test_an_id_has_one_schedule_until_it_is_removed() -> None:
    async with Post() as c:
        for _ in range(2):
            await c.letters.add("one", "ada", every_s=10)
        with pytest.raises(AlreadyExists):
            await c.letters.add("one", "bob", every_s=10)
        await (await c.letters.get("one")).pause()
        await asyncio.sleep(30)
        await c.letters.remove("one")
        await c.letters.add("one", "bob", every_s=10)
        await asyncio.sleep(30)
        assert set(c.readers()) == {"bob"}
        assert [(job.id, job.arguments) for job in await c.letters.list()] == [("one", {"reader": "bob"})]


@virtual
async def test_a_replay_changes_no_schedule_again() -> None:
    c, seen = Post(), list[object]()

    @c.app.every(1e6)
    async def change() -> None:
        seen.append([job.id for job in await c.letters.list()])
        await c.letters.remove("old")
        await (await c.letters.add("new", "ada", every_s=1e6)).trigger()
        await change.pause()
        if len(seen) == 1:
            await asyncio.sleep(10)
            raise ValueError("once")

    async with c:
        await c.letters.add("old", "bob", every_s=1e6)
        await change.trigger()
        await asyncio.sleep(5)
        await c.letters.remove("new")
        await c.letters.add("old", "eve", every_s=1e6)
        await change.resume()
        await asyncio.sleep(20)
        assert (seen, c.readers()) == ([["old"], ["old"]], {"ada": 1})
        shown = (await schedules(c.nodes[0].runtime)).schedules
        assert [(job.name, job.paused, job.ticks) for job in shown] == [
            ("change", False, {"done": 1}),
            ("letter:old", False, {}),
        ]


@virtual
async def test_a_stored_schedule_belongs_to_its_creator_and_is_as_secret_as_its_runs() -> None:
    ada, eve = Principal("user", "ada"), Principal("user", "eve")
    async with Post(codec=Encrypting()) as c:
        with acting_as(ada):
            job = await c.letters.add("one", "a secret", every_s=10)
        with acting_as(eve):
            await c.letters.remove("one")
            with pytest.raises(NotFound):
                await c.letters.get("one")
            assert await c.letters.list() == []
        await asyncio.sleep(15)
        assert (c.sent[0], (await job.history())[0].status) == (("a secret", ada), "done")
        assert not [entry for entry in await entries(c.store, c.app) if b"a secret" in entry.value]


@virtual
async def test_the_doctor_reports_one_failing_schedule_among_many() -> None:
    async with Post(limit=200) as c:
        await asyncio.gather(*(c.letters.add(str(n), "ada", every_s=1e6) for n in range(110)))
        await c.letters.add("the last", "nobody", every_s=10)
        await asyncio.sleep(15)
        runtime, name = c.nodes[0].runtime, "letter:the last"
        [found] = [each for each in (await doctor(runtime)).findings if each.check == "schedule_failed"]
        assert found.command == f"coterie schedules TARGET '{name}'"
        assert "Undeliverable" in found.summary
        await pause_schedule(runtime, name)
        assert "schedule_failed" not in {each.check for each in (await doctor(runtime)).findings}


@virtual
async def test_a_program_and_an_operator_get_the_same_error_for_an_unknown_id() -> None:
    message = "the workflow letter has no schedule 'two'"
    async with Post() as c:
        await c.letters.add("one", "ada", every_s=10)
        with pytest.raises(NotFound, match=message):
            await c.letters.get("two")
        with pytest.raises(NotFound, match=message):
            await pause_schedule(c.nodes[0].runtime, "letter:two")


@virtual
async def test_the_number_of_stored_schedules_is_limited() -> None:
    async with Post(limit=70) as c:
        await asyncio.gather(*(c.letters.add(str(n % 70), "ada", every_s=1e6) for n in range(140)))
        with pytest.raises(TooLarge, match=r"70 schedules.*limit="):
            await c.letters.add("more", "ada", every_s=1e6)
        await c.letters.add("7", "ada", every_s=1e6)
        await asyncio.gather(*(c.letters.remove("7") for _ in range(2)))
        await c.letters.add("more", "ada", every_s=1e6)
        with pytest.raises(TooLarge):
            await c.letters.add("7", "ada", every_s=1e6)


@virtual
async def test_nonsense_is_refused() -> None:
    async with Post() as c:
        add: Any = c.letters.add
        for when in ({}, {"cron": "* * *"}, {"every_s": 0}, {"cron": "@daily", "every_s": 1}):
            with pytest.raises(InvalidArgument):
                await add("one", "ada", **when)
        for given in (("", "ada"), ("one",), ("one", 7)):
            with pytest.raises(InvalidArgument):
                await add(*given, every_s=1)
        with pytest.raises(TooLarge):
            await add("one", "x" * 5000, every_s=1)
        with pytest.raises(InvalidConfiguration, match="requires a task or a workflow"):
            App("other").schedules(asyncio.sleep)
        with pytest.raises(InvalidConfiguration, match="limit"):
            App("other").schedules(c.letter, limit=0)
