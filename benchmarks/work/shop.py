"""Whole work: the checkout of the example shop on Coterie, DBOS, Temporal, Restate and Celery.

    python -m benchmarks.work.shop [--quick] [--json]

`make bench` installs the others. COTERIE_BENCH_PEERS=dbos,celery chooses some. The programs are in
`_checkout/`, and each says which settings it has, and why. Temporal runs as its development server.
`coterie` keeps its books in maps, and `coterie_sql` in the peers' tables, with `@db.transaction`.
All shops with SQL run each step in a transaction of a SQLAlchemy session, on psycopg.

The work: reserve stock, charge at a provider over HTTP, and send a parcel, or put the stock back if the
payment is declined. Unlike in the example, the parcel is a step and not an event, since not all have topics.
Each system has two workers and a PostgreSQL of its own, which syncs each commit. Twelve buyers, as in the
main job, send the same orders for five articles, and repeat one at the other worker if it has no answer.

`orders`: answers for each CPU-second in the workers, PostgreSQL and the system's own servers,
while nothing is killed, with twelve buyers and with one. The buyers and the provider are not counted.
`longest interruption`: the longest that a buyer waits when the busier worker gets SIGKILL and is started
again at once. It is never below the longest wait without a kill, which the p99 of `orders` hints at.
`lines of code`: without blanks, comments and docstrings. They include `books.sql` where it is used, but
never the sessions, the audit, the provider's client or the HTTP endpoint that three peers need.
`lost`, `doubled`: over all rounds, by an audit that holds the orders against the database and the provider.
`repeated`: SQL steps that have committed again. Only the idempotent SQL has kept them from doing harm.
"""

import ast
import asyncio
import itertools
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Generator, Iterable
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import aiohttp
import asyncpg
from aiohttp import web
from lab import servers as lab
from lab.servers.process_tree import destroy
from lab.servers.registry import find

from coterie.testing.postgres.linux import die_with_parent

from .._harness import (
    PREVIOUS,
    Goal,
    Row,
    Sample,
    compare,
    figure,
    loop_factory,
    main,
    release_variables,
    take_turns,
)
from ._checkout import Order, on_coterie
from ._checkout_audit import STOCK, Books, Provider, audit, make_order
from ._workflow_peers import find_program, free_ports, register, start_restate, start_temporal
from .tasks import cpu_time_s

TITLE = "The whole shop: its cost, and what SIGKILL of a worker does to it"
PROGRAMS = Path(__file__).with_name("_checkout")
OURS = ("coterie", "coterie_sql")
BUYERS = 12
PATIENCE_S = 60.0
"""How long a buyer waits for an answer, and the benchmark for a worker."""


class Worker:
    """The processes of one machine, which start and die together."""

    def __init__(self, system: str, port: int, environment: dict[str, str]) -> None:
        module = f"benchmarks.work._checkout.on_{system}"
        node = ["coterie", "run", f"{module}:app", f"--http=127.0.0.1:{port}", "--json", "--log-level=error"]
        special = {"coterie": [node], "coterie_sql": [node], "celery": [[module, "work"], [module, "serve"]]}
        self._commands = special.get(system, [[module]])
        self._environment = {**os.environ, **environment, "SHOP_PORT": str(port)}
        self._processes: list[asyncio.subprocess.Process] = []

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    async def start(self) -> None:
        """Return when all processes are ready."""
        for command in self._commands:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", *command),
                env=self._environment,
                stdout=asyncio.subprocess.PIPE,
                preexec_fn=partial(die_with_parent, os.getpid()),
            )
            self._processes.append(process)
        for process in self._processes:
            assert process.stdout
            if b"ready" not in await asyncio.wait_for(process.stdout.readline(), PATIENCE_S):
                raise RuntimeError(f"{self._commands} has not started; its errors are above")

    async def kill(self) -> None:
        """Send SIGKILL to all processes and their children."""
        for process in self._processes:
            if process.returncode is None:
                destroy(process.pid)
        while self._processes:
            await self._processes.pop().wait()


class Shop:
    """One system with its servers, its workers, its provider and its buyers."""

    def __init__(self, system: str, *, previous: bool = False) -> None:
        self._release = release_variables(previous=previous)
        self._system, self._provider, self._numbers = system, Provider(), itertools.count()
        self._answers: dict[Order, int | None] = {}

    async def open(self, stack: AsyncExitStack) -> None:
        """Start everything, until `stack` is closed, and fill the shelves."""
        postgres = await stack.enter_async_context(lab.start("postgres"))
        self._database, self._servers = postgres.url, [postgres.keeper_pid]
        server = ingress = ""
        await self._fill()
        if self._system == "celery":
            broker = await stack.enter_async_context(lab.start("rabbitmq"))
            results = await stack.enter_async_context(lab.start("valkey", settings={"appendonly": "no"}))
            server = f"{broker.url} redis://{results.addresses[0]}"
            self._servers += [broker.keeper_pid, results.keeper_pid]
        elif self._system == "temporal":
            pid, server = await start_temporal(stack)
            self._servers.append(pid)
        elif self._system == "restate":
            pid, ingress, server = await start_restate(stack)
            self._servers.append(pid)
        provider, *ports = free_ports(3)
        if self._system == "restate":
            ports[1] = ports[0]
        runner = web.ServerRunner(web.Server(self._provider.handle, access_log=None))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", provider).start()
        environment = dict.fromkeys(("SHOP_DATABASE", "COTERIE_ENGINE"), self._database) | self._release
        environment |= {"SHOP_SERVER": server, "SHOP_PROVIDER": f"http://127.0.0.1:{provider}"}
        self._workers = [Worker(self._system, port, environment) for port in ports]
        for worker in self._workers:
            stack.push_async_callback(worker.kill)
            await worker.start()
        self._urls = [f"http://127.0.0.1:{port}" for port in ports]
        if self._system == "restate":
            await register(server, self._urls[0])
            self._urls = [ingress] * 2
        self._http = await stack.enter_async_context(aiohttp.ClientSession())
        await self._trade(asyncio.sleep(2))  # To warm up.

    async def _fill(self) -> None:
        if self._system == "coterie":
            async with on_coterie.app.connect(self._database):
                for sku, pieces in STOCK.items():
                    await on_coterie.stock.put(sku, pieces)
            return
        async with asyncpg.create_pool(self._database, min_size=1) as sql:
            await sql.execute((PROGRAMS / "books.sql").read_text(encoding="utf-8"))
            await sql.executemany("INSERT INTO stock VALUES ($1, $2)", STOCK.items())

    async def _books(self) -> Books:
        if self._system == "coterie":
            async with on_coterie.app.connect(self._database):
                return Books(
                    {item.key: item.value async for item in on_coterie.stock.scan()},
                    {item.key: 1 async for item in on_coterie.sales.scan()},
                    {item.key: item.value async for item in on_coterie.parcels.scan()},
                )
        tables = ("sku, pieces FROM stock", "id, 1 FROM sales WHERE state = 'sold'", "id, 1 FROM parcels")
        async with asyncpg.create_pool(self._database, min_size=1) as sql:
            return Books(*[dict(await sql.fetch(f"SELECT {table}")) for table in tables])

    async def _buy(self, number: int) -> None:
        """Repeat an order, at each worker in turn, until it has an answer or the buyer gives up."""
        order = make_order(number)
        self._answers[order] = None
        body, key = {"order": vars(order)}, {"Idempotency-Key": order.id} if self._system == "restate" else {}
        with suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                for turn in itertools.count(number):
                    with suppress(aiohttp.ClientError):
                        url = f"{self._urls[turn % 2]}/Shop/buy"
                        async with self._http.post(url, json=body, headers=key) as answer:
                            await answer.read()
                        if answer.status in {200, 402, 409}:
                            self._answers[order] = answer.status
                            return
                    await asyncio.sleep(0.01)

    async def _trade(self, meanwhile: Awaitable[None], buyers: int = BUYERS) -> list[float]:
        """Let the buyers in until `meanwhile` is done, and return how long each order took."""
        waits_s: list[float] = []
        opening_hours = asyncio.ensure_future(meanwhile)

        async def buyer() -> None:
            while not opening_hours.done():
                began = time.perf_counter()
                await self._buy(next(self._numbers))
                waits_s.append(time.perf_counter() - began)

        await asyncio.gather(opening_hours, *(buyer() for _ in range(buyers)))
        return waits_s

    async def _crash(self) -> None:
        """Kill the busier worker, and start it again."""
        before = {worker: cpu_time_s(worker.pids) for worker in self._workers}
        await asyncio.sleep(1)
        victim = max(self._workers, key=lambda worker: cpu_time_s(worker.pids) - before[worker])
        await victim.kill()
        await victim.start()
        await asyncio.sleep(1)

    async def rate(self, seconds: float, buyers: int) -> Sample:
        """Return the orders for each CPU-second."""
        pids = self._servers + [pid for worker in self._workers for pid in worker.pids]
        before = cpu_time_s(pids)
        waits_s = await self._trade(asyncio.sleep(seconds), buyers)
        await asyncio.sleep(0.5)  # For what is done after the answer.
        return Sample.of(len(waits_s) / (cpu_time_s(pids) - before), waits_s)

    async def measure(self, seconds: float) -> tuple[Sample, Sample, Sample]:
        """Return the rate with all buyers, that with one buyer, and the longest wait around a kill."""
        rates = await self.rate(seconds, BUYERS), await self.rate(seconds, 1)
        return *rates, Sample(max(await self._trade(self._crash())))

    async def audit(self) -> tuple[int, int, int]:
        """Return how much was lost, how much was doubled, and how many SQL steps were repeated."""
        lost, doubled = audit(self._answers, await self._books(), self._provider)
        if self._system == "coterie":  # Its steps are not idempotent, so a repetition would count as doubled.
            return lost, doubled, 0
        async with asyncpg.create_pool(self._database, min_size=1) as sql:
            return lost, doubled, await sql.fetchval("SELECT count(*) FROM repeats")


def lines_of_code(system: str) -> int:
    """Count the lines of a program, without blanks, comments and docstrings."""
    text = (PROGRAMS / f"on_{system}.py").read_text(encoding="utf-8")
    lines = text.splitlines()[ast.parse(text).body[0].end_lineno :]  # Only the module has a docstring.
    if system != "coterie":
        lines += (PROGRAMS / "books.sql").read_text(encoding="utf-8").splitlines()
    lines = [line for line in lines if not line.endswith("-- audit")]
    return sum(1 for line in map(str.strip, lines) if line and not line.startswith(("#", "--")))


def chosen_peers() -> list[str]:
    """Return the peers that are asked for and installed, and warn of those that are missing."""
    installed: dict[str, Callable[[], object]] = {
        "dbos": lambda: find_spec("dbos"),
        "temporal": lambda: find_spec("temporalio") and find_program("temporal"),
        "restate": lambda: find_spec("restate") and find_program("restate-server"),
        "celery": lambda: find_spec("celery") and find("rabbitmq"),
    }
    chosen = os.environ.get("COTERIE_BENCH_PEERS", ",".join(installed)).split(",")
    peers = []
    for name in chosen if chosen != ["plain"] else []:  # As for `topics`, that means no frameworks.
        if name not in installed:
            raise SystemExit(f"COTERIE_BENCH_PEERS: there is no {name!r}; choose from {', '.join(installed)}")
        with suppress(lab.LabError):
            if installed[name]():
                peers.append(name)
        if name not in peers:
            sys.stderr.write(f"NOT MEASURED: {name}. `make bench` installs it.\n")
    return peers


def beside_the_best(
    part: str, unit: str, samples: dict[str, list[Sample]], buyers: int = BUYERS, **bound: float
) -> list[Row]:
    """Return rows with ratios to the best peer. `bound` is Coterie's goal: `at_least` or `at_most`."""
    medians = {name: statistics.median(each.value for each in of) for name, of in samples.items()}
    peers = sorted(medians.keys() - set(OURS), key=medians.__getitem__, reverse="at_least" in bound)
    goals = [Goal(name, best, **bound) for name in OURS for best in peers[:1] if bound]
    return compare(part, samples, in_flight=buyers, unit=unit, beside=next(iter(peers), None), goals=goals)


@contextmanager
def opened(shops: Iterable[Shop]) -> Generator[asyncio.Runner]:
    """Keep the shops open, and yield the runner of their event loop."""
    stack = AsyncExitStack()
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        try:
            for shop in shops:
                runner.run(shop.open(stack))
            yield runner
        finally:
            runner.run(stack.aclose())


def by_release(*, rounds: int) -> list[Row]:
    """Compare with the previous release in many short rounds, because the machine's speed varies more."""
    shops = {PREVIOUS: Shop("coterie_sql", previous=True), "coterie_sql": Shop("coterie_sql")}
    goals = [Goal("coterie_sql", of=PREVIOUS, at_least=1)]
    rows = []
    with opened(shops.values()) as runner:

        def rate(shop: Shop, buyers: int) -> Sample:
            return runner.run(shop.rate(1.5, buyers))

        for buyers in (BUYERS, 1):
            turns = {name: partial(rate, shop, buyers) for name, shop in shops.items()}
            rates = take_turns(turns, rounds=rounds, warm_up=0)
            rows += compare("orders, by release", rates, in_flight=buyers, unit="per CPU-s", goals=goals)
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure all systems, by turns."""
    shops = {name: Shop(name) for name in (*OURS, *chosen_peers())}
    with opened(shops.values()) as runner:

        def measure(shop: Shop) -> tuple[Sample, Sample, Sample]:
            return runner.run(shop.measure(3 if quick else 5))

        turns = {name: partial(measure, shop) for name, shop in shops.items()}
        samples = take_turns(turns, rounds=1 if quick else 3, warm_up=0)
        audits = {name: runner.run(shop.audit()) for name, shop in shops.items()}
    busy, quiet, waits = ({name: [each[i] for each in of] for name, of in samples.items()} for i in range(3))
    rows = []
    for buyers, rates, floor in ((BUYERS, busy, 0.8), (1, quiet, 0.7)):
        rows += beside_the_best("orders", "per CPU-s", rates, buyers=buyers, at_least=floor)
    rows += by_release(rounds=1 if quick else 15)
    rows += beside_the_best("longest interruption", "s", waits, at_most=1)
    rows += beside_the_best("lines of code", "lines", {name: [Sample(lines_of_code(name))] for name in shops})
    for place, part in enumerate(("lost", "doubled", "repeated")):
        for name, counts in audits.items():
            row = figure(part, "items", [counts[place]], **({"at_most": 0} if name in OURS else {}))
            rows.append(replace(row, name=name, beside=name, in_flight=BUYERS))
    return rows


if __name__ == "__main__":
    main(TITLE, run)
