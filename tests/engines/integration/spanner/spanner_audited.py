"""Uses the emulator at a URL, and prints each address and each file of credentials that the process tried."""

import asyncio
import json
import sys
from typing import Any

import psutil
from spanner_tools import store_at

from coterie._core.ports.store import Commit, Put

tried: set[str] = set()


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in {"socket.connect", "socket.sendto", "socket.getaddrinfo", "subprocess.Popen"}:
        tried.add(f"{event} {arguments}")
    elif event == "open" and str(arguments[0]).endswith("credentials.json"):
        tried.add(arguments[0])


async def main(url: str) -> None:
    async with store_at(url) as store, store.watch("") as watch:
        await anext(watch)
        await store.commit(Commit((Put("key", b"", await store.grant(10)),)))
        await anext(watch)
        # gRPC makes its sockets in C, where no audit sees them.
        peers = [each.raddr for each in psutil.Process().net_connections() if each.raddr]
        tried.update(f"{host.removeprefix('::ffff:')}:{port}" for host, port in peers)


if __name__ == "__main__":
    sys.addaudithook(audit)
    asyncio.run(main(sys.argv[1]))
    print(json.dumps(sorted(tried)))
