"""A shop of three apps and a payment provider, which share nothing but URLs.

    pip install 'coterie[grpc]' fastapi uvicorn sqlalchemy grpcio-tools httpx
    python examples/microservices/run.py

    checkout    FastAPI. Its saga reserves, charges and ships, and undoes its steps if one fails.
    inventory   A service, which checkout calls.
    shipping    A workflow, which checkout awaits as a child. It passes its events on to checkout.
    payments    A gRPC server that does not use Coterie.

This script starts two replicas of each app behind a load balancer, on SQLite. It places orders, kills a
replica of each app, and audits the books. It exits with 0 only if they balance. See also simulation.py.
"""

import argparse
import asyncio
import itertools
import os
import socket
import sys
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import httpx
from audit import Books, rows
from sqlalchemy import create_engine

HERE = Path(__file__).parent
APPS = ("checkout", "inventory", "shipping")
CALLS = (("checkout", "inventory"), ("checkout", "shipping"), ("shipping", "checkout"))
TIMEOUT_S = 180


def free_port() -> int:
    """Return a port on loopback that is free now."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


class LoadBalancer:
    """Gives each TCP connection to the next replica that accepts it. A real shop would use its platform's."""

    def __init__(self) -> None:
        self.port = free_port()
        self.replicas = [free_port(), free_port()]
        self._turns = itertools.cycle(self.replicas)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one connection."""
        for port in itertools.islice(self._turns, len(self.replicas)):
            with suppress(OSError):
                from_replica, to_replica = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(self._copy(reader, to_replica), self._copy(from_replica, writer))
                break
        writer.close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while chunk := await reader.read(65536):
                writer.write(chunk)
                await writer.drain()
        writer.close()


class Shop:
    """Starts the processes. Each runs in its team's folder, and gets only its team's settings."""

    def __init__(self, data: Path, stack: AsyncExitStack) -> None:
        self.balancers = {name: LoadBalancer() for name in APPS}
        self.replicas: dict[str, list[asyncio.subprocess.Process]] = {}
        self.databases = {name: f"sqlite:///{data}/{name}.db" for name in (*APPS, "payments")}
        self._data = data
        self._stack = stack
        self._settings = {
            name: {f"{name.upper()}_DATABASE_URL": url, "COTERIE_DATA": str(data / name)}
            for name, url in self.databases.items()
        }

    def url(self, name: str) -> str:
        """Return the URL of an app's load balancer."""
        return f"http://127.0.0.1:{self.balancers[name].port}"

    async def start(self) -> None:
        """Start everything, and wait until each replica listens."""
        address = f"127.0.0.1:{free_port()}"
        self._settings["checkout"]["PAYMENTS_ADDRESS"] = address
        await self._spawn("payments", "app.py", address)
        await asyncio.gather(*(self._run(name, "app.py") for name in APPS))
        await asyncio.gather(*(self._introduce(caller, provider) for caller, provider in CALLS))
        for name, balancer in self.balancers.items():
            self.replicas[name] = [await self._start_replica(name, port) for port in balancer.replicas]
            server = await asyncio.start_server(balancer.serve, "127.0.0.1", balancer.port)
            self._stack.callback(server.close)
        ports = [port for balancer in self.balancers.values() for port in balancer.replicas]
        await until(lambda: all(is_listening(port) for port in ports))

    async def _introduce(self, caller: str, provider: str) -> None:
        """Let the provider's team create an API key, and give it and the URL to the caller's team."""
        command = ("security", "api-keys", "create", "app.py", f"app:{caller}")
        key = await self._run(provider, "-m", "coterie", *command)
        mount = "/coterie" if provider == "checkout" else ""
        self._settings[caller][f"COTERIE_APP_{provider.upper()}_URL"] = self.url(provider) + mount
        self._settings[caller][f"COTERIE_APP_{provider.upper()}_TOKEN"] = key.strip()

    async def _start_replica(self, name: str, port: int) -> asyncio.subprocess.Process:
        if name == "checkout":
            return await self._spawn(name, "-m", "uvicorn", "app:api", "--no-access-log", f"--port={port}")
        return await self._spawn(name, "-m", "coterie", "run", "app.py", f"--http=127.0.0.1:{port}")

    async def _run(self, name: str, *arguments: str) -> str:
        process = await self._spawn(name, *arguments, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        if process.returncode:
            raise SystemExit(f"{' '.join(arguments)} failed:\n{(self._data / f'{name}.log').read_text()}")
        return output.decode()

    async def _spawn(
        self, name: str, *arguments: str, stdout: int | None = None
    ) -> asyncio.subprocess.Process:
        with (self._data / f"{name}.log").open("a") as log:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *arguments,
                cwd=HERE / name,
                env=os.environ | self._settings[name],
                stdout=stdout or log,
                stderr=log,
            )
        self._stack.push_async_callback(kill, process)
        return process


async def kill(process: asyncio.subprocess.Process) -> None:
    """End a process with SIGKILL, as a crash would."""
    if process.returncode is None:
        process.kill()
    await process.wait()


def is_listening(port: int) -> bool:
    """Return whether a port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def until(is_met: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    while not is_met():  # noqa: ASYNC110 - other processes change it
        await asyncio.sleep(0.2)


async def place(http: httpx.AsyncClient, number: int) -> None:
    """Repeat an order until it is accepted. Five items are too expensive, and some orders lack an address."""
    item = {"sku": "tea", "quantity": number % 5 + 1}
    address = "" if number % 7 == 6 else "Main Street 1"
    while True:
        with suppress(httpx.HTTPError):
            response = await http.put(f"/orders/{number}", json={"item": item, "address": address})
            response.raise_for_status()
            return
        await asyncio.sleep(0.2)


async def main(orders: int, data: Path) -> bool:
    """Run the shop, and return whether its books balance."""
    async with asyncio.timeout(TIMEOUT_S + orders), AsyncExitStack() as stack:
        shop = Shop(data, stack)
        print("Starting two replicas each of checkout, inventory and shipping, and the payment provider")
        await shop.start()
        http = await stack.enter_async_context(httpx.AsyncClient(base_url=shop.url("checkout")))
        print(f"Placing {orders} orders")
        for number in range(orders):
            await place(http, number)
            if number == orders // 2:
                print("Killing a replica of each app")
                await asyncio.gather(*(kill(replicas[0]) for replicas in shop.replicas.values()))
            await asyncio.sleep(0.05)
        print("Waiting for the other replicas to take over, which takes up to a lease of 30 s")
        checkout, inventory, shipping, payments = map(create_engine, shop.databases.values())
        books = Books(checkout, inventory, shipping)
        await until(books.are_closed)
    statuses = books.statuses()
    print(f"{statuses['shipped']} orders were shipped, and {statuses['rejected']} were rejected and undone.")
    discrepancies = books.discrepancies(rows(payments, "SELECT order_id, cents FROM charges"))
    print("\n".join(discrepancies) or "The books balance: stock, charges, parcels and notifications agree.")
    return not discrepancies


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--orders", type=int, default=60, help="how many orders to place (default: 60)")
    parser.add_argument("--data", type=Path, help="a new folder in which to keep the databases and the logs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="coterie-shop-") as temporary:
        folder = Path(options.data or temporary).resolve()
        folder.mkdir(exist_ok=True)
        sys.exit(0 if asyncio.run(main(options.orders, folder)) else 1)
