"""Actors in real processes on every engine, under SIGKILL and a cut from the engine (SQLite: SIGSTOP)."""

import asyncio
import itertools
import json
import signal
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx
import pytest
from diary import Diary, app
from lab.servers.network import CLEAR, Conditions
from lab.servers.proxy import Link, Proxy
from process_harness import Coterie, command
from real_engines import ENGINES, engine_url

from coterie import CoterieError, StrongMap
from coterie._core.kernel.runtime import Runtime
from coterie.actors.admin import actors, reminders
from coterie.errors import Outcome
from coterie.services import client

pytestmark = pytest.mark.ci

PROGRAM = str(Path(__file__).with_name("diary.py"))
KEYS = [f"k{n}" for n in range(12)]


class Writers:
    """Writes as a mere caller, reads over HTTP through every node, and remembers what each was told."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.numbers = itertools.count(1)
        self.places: dict[tuple[str, int], int] = {}
        self.refused: set[int] = set()
        self.lengths: Counter[str] = Counter()
        self.reads = 0
        self.done = False

    async def write(self, key: str) -> None:
        while not self.done:
            number = next(self.numbers)
            try:
                self.lengths[key] = self.places[key, number] = (
                    await client(app, Diary).for_key(key).add(number)
                )
            except CoterieError as error:
                if error.outcome is Outcome.NOT_APPLIED:
                    self.refused.add(number)
            await asyncio.sleep(0.2)

    async def read(self, http: httpx.AsyncClient, url: str, key: str) -> None:
        least = self.lengths[key]
        with suppress(httpx.TransportError):
            answer = await http.post(f"{url}/Diary/length", json={"actor_key": key}, timeout=1)
            if answer.is_success:
                assert answer.json() >= least
                self.reads += 1

    async def served_by(self, nodes: int) -> None:
        """Wait until so many nodes share all partitions, and every actor has taken another message."""
        while True:
            [diaries] = (await actors(self.runtime)).types
            shares = [node.partitions for node in diaries.nodes]
            if (sum(shares), len(shares)) == (64, nodes) and min(shares) == 64 // nodes:
                break
            await asyncio.sleep(0.2)
        before = self.lengths.copy()
        while len(self.lengths - before) < len(KEYS):
            await asyncio.sleep(0.1)

    async def check(self) -> None:
        while await reminders(self.runtime):
            await asyncio.sleep(0.2)
        saved = {item.key: item.value async for item in app.declared(StrongMap)["Diary"].scan()}
        assert all(saved[key][place - 1] == number for (key, number), place in self.places.items())
        for numbers in saved.values():
            assert len(numbers) == len(set(numbers) - self.refused)
            assert {-n for n in numbers if n < 0} == {n for n in numbers if n > 0 and n % 5 == 0}
        assert self.reads


async def behind_proxy(stack: AsyncExitStack, url: str, link: Link) -> str:
    port = urlsplit(url).port
    if port is None:
        return url  # SQLite has no network to cut.
    proxy = Proxy(("127.0.0.1", port), "engine", lambda _: "node", lambda *_: link, None)
    await proxy.start(0)
    stack.push_async_callback(proxy.close)
    return url.replace(f":{port}", f":{proxy._listener.getsockname()[1]}")


def start(folder: Path, *options: str) -> closing[Coterie]:
    words = ["run", PROGRAM, "--json", "--http", "127.0.0.1:0", *options]
    return closing(Coterie(words, folder, {"COTERIE_LEASE_S": "2"}))


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize("engine", ENGINES)
async def test_no_message_is_lost_or_repeated_and_no_read_is_stale(engine: str, tmp_path: Path) -> None:
    async with engine_url(engine, tmp_path) as url, AsyncExitStack() as stack:
        link, nodes, gateways = Link(), [], []
        for each in (url, await behind_proxy(stack, url, link)):
            nodes.append(stack.enter_context(start(tmp_path, "--engine", each)))
            stack.callback(nodes[-1].kill)
            gateways.append((await asyncio.to_thread(nodes[-1].wait_event, "ready"))["http"])
        writers = Writers((await stack.enter_async_context(app.connect(url))).runtime)
        http = await stack.enter_async_context(httpx.AsyncClient(trust_env=False))

        async def read_everywhere() -> None:
            await asyncio.gather(*(writers.read(http, at, key) for at in gateways for key in KEYS))

        async with asyncio.TaskGroup() as tasks:
            for key in KEYS:
                tasks.create_task(writers.write(key))
            await writers.served_by(2)
            if engine == "sqlite":
                nodes[1].signal(signal.SIGSTOP)
                await writers.served_by(1)
                asyncio.get_running_loop().call_later(0.3, nodes[1].signal, signal.SIGCONT)
                await read_everywhere()
            else:
                link.set(Conditions(cut=True))
                await writers.served_by(1)
                await read_everywhere()
                link.set(CLEAR)
            await writers.served_by(2)
            nodes[0].kill()
            await writers.served_by(1)
            await read_everywhere()
            writers.done = True
        await writers.check()


def test_actors_work_through_commands_and_http_and_after_a_data_copy(tmp_path: Path) -> None:
    def run(*words: str) -> str:
        ended = command(*words, folder=tmp_path)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    def add_once(node: Coterie) -> Any:
        url, body = node.wait_event("ready")["http"], {"actor_key": "a", "number": 5, "echo_s": 9000}
        return httpx.post(
            f"{url}/Diary/add", json=body, headers={"Idempotency-Key": "k"}, timeout=60, trust_env=False
        ).json()

    with start(tmp_path) as node:
        assert add_once(node) == 1
        assert run("services", "call", PROGRAM, "Diary.add", '{"actor_key": "a", "number": 1}') == "2\n"
        assert "Diary[a]" in run("actors", PROGRAM)
    other = ("--engine", f"sqlite:///{tmp_path}/other.db")
    run("data", "copy", PROGRAM, other[1])
    with start(tmp_path, *other) as node:
        assert add_once(node) == 1
        shown = run("actors", "show", PROGRAM, "Diary", "a", *other)
        assert all(each in shown for each in ("is active", "[5,1]", "add:5"))
        run("actors", "cancel-reminder", PROGRAM, "Diary", "a", "add:5", *other)
        assert json.loads(run("actors", "reminders", PROGRAM, "--json", *other)) == []
