"""Threads take turns: they repeat with their seed, block on sockets, and pause and die with their process."""

import asyncio
import queue
import random
import select
import socket
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from asgiref.sync import async_to_sync, sync_to_async

from coterie.testing.simulation import (
    Target,
    UniverseRequest,
    UniverseSettings,
    Verdict,
    World,
    run,
    run_forked,
    run_pinned,
)
from coterie.testing.simulation.host.patches import outside

pytestmark = pytest.mark.ci

SHARED_POOL = ThreadPoolExecutor(1)


async def in_a_thread(function: Callable[[], object]) -> None:
    await asyncio.to_thread(function)


def contention(seed: int) -> tuple[list[int], str]:
    order: list[int] = []

    def program() -> None:
        lock, done = threading.Lock(), queue.Queue[int]()

        def work(number: int) -> None:
            for _ in range(5):
                time.sleep(random.random())
                with lock:
                    seen = len(order)
                    time.sleep(0.3)
                    order.insert(seen, number)
                    assert len(order) == seen + 1
            done.put(number)

        threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        assert sorted(done.get() for _ in threads) == [0, 1, 2, 3]
        for thread in threads:
            thread.join()
        assert not any(thread.is_alive() for thread in threads)
        with pytest.raises(queue.Empty):
            done.get(timeout=3600)

    async def main(world: World) -> str:
        await world.start("a", in_a_thread, program)
        await world.wait("a")
        assert not world.loop.unhandled
        assert world.time > 3606
        return world.digest()

    return order, run(main, seed=seed)


def test_threads_that_contend_repeat_with_their_seed_and_leave_none_behind() -> None:
    before = set(threading.enumerate())
    first = contention(1)
    assert first == contention(1)
    assert first[0] != contention(2)[0]
    assert set(threading.enumerate()) <= before


def test_a_thread_stands_still_in_a_pause_and_runs_no_finally_after_a_kill() -> None:
    seen: list[object] = []

    def program() -> None:
        try:
            while True:
                time.sleep(1)
                seen.append(round(time.monotonic()))
        finally:
            seen.append("finally")

    async def main(world: World) -> None:
        await world.start("a", in_a_thread, program)
        await asyncio.sleep(1.5)
        world.pause("a", 3.5)
        await asyncio.sleep(5)
        world.kill("a")
        await asyncio.sleep(5)

    run(main)
    assert seen == [1, 5, 6]


def test_hosts_share_neither_the_pool_nor_the_lock_of_a_library() -> None:
    hosts: list[str] = []

    async def main(world: World) -> None:
        with outside():
            lock = threading.Lock()

        def hold() -> None:
            with lock:
                hosts.append(SHARED_POOL.submit(socket.gethostname).result())
                time.sleep(5)

        for name in "ab":
            await world.start(name, in_a_thread, hold)
        await world.wait("b")
        assert world.time < 6

    run(main)
    assert sorted(hosts) == ["a", "b"]


async def answer_slowly() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(2)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n" + b"tea" * 100_000)
        await writer.drain()
        writer.close()

    await (await asyncio.start_server(answer, port=80)).serve_forever()


def test_blocking_clients_and_a_loop_in_a_thread_reach_other_hosts() -> None:
    async def fetch() -> bytes:
        async with httpx.AsyncClient(verify=False) as client:
            assert await sync_to_async(socket.gethostname)() == "a"
            return (await client.get("http://web/")).content

    def program() -> None:
        tea = b"tea" * 100_000
        with urllib.request.urlopen("http://web/") as response:
            assert response.read() == tea
        assert httpx.get("http://web/", verify=False).content == tea
        assert asyncio.run(fetch()) == async_to_sync(fetch)() == tea
        with pytest.raises(httpx.ReadTimeout):
            httpx.get("http://web/", timeout=1, verify=False)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("web", 81))
        with socket.create_connection(("web", 80)) as sock:
            sock.sendall(b"GET / HTTP/1.1\r\n\r\n")
            assert select.select([sock], [], [], 1) == ([], [], [])
            assert select.select([sock], [], []) == ([sock], [], [])

    async def main(world: World) -> None:
        await world.start("web", answer_slowly)
        await world.start("a", in_a_thread, program)
        await world.wait("a")

    run(main)


def spin() -> None:
    while True:
        pass


async def spinning(world: World) -> None:
    await world.start("a", in_a_thread, spin)
    await world.wait("a")


@pytest.mark.nightly
def test_a_thread_that_never_yields_is_reported_with_its_line() -> None:
    result = run_pinned(
        Target(f"{Path(__file__).resolve()}:spinning"),
        UniverseRequest(seed=0),
        UniverseSettings(timeout_s=0.3),
    )
    assert result.verdict is Verdict.CRASHED
    assert "on a: " in result.message
    assert "in spin" in result.message


@pytest.mark.nightly
def test_a_fork_does_not_take_its_threads_for_the_frozen_ones_of_an_earlier_universe() -> None:
    async def sleepers() -> None:
        for _ in range(4):
            threading.Thread(target=time.sleep, args=(1000,)).start()
        await asyncio.sleep(1)

    async def scenario(world: World) -> None:
        await world.start("a", sleepers)
        await world.wait("a")

    run(scenario)
    assert run_forked(scenario, UniverseRequest(seed=0), UniverseSettings(timeout_s=5)).verdict is Verdict.OK
