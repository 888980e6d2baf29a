"""A client that writes as fast as it can costs no idle node its lease."""

import asyncio
import sys
from contextlib import AsyncExitStack

import pytest
from lab import servers as lab
from small_kit import SERVERS, client

from coterie import App
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.store import Commit, Put

pytestmark = [pytest.mark.nightly, pytest.mark.servers]

NODES, WRITERS = 30, 64
LEASE_S = 20


async def write(url: str) -> None:
    """Write for three times the length of a lease, and print how many commits that were."""
    async with client(url) as store:
        loop = asyncio.get_running_loop()
        end = loop.time() + 3 * LEASE_S

        async def one(key: str) -> int:
            done = 0
            while loop.time() < end:
                await store.commit(Commit((Put(key, bytes(100)),)))
                done += 1
            return done

        print(sum(await asyncio.gather(*(one(f"idle/map/busy/{number}") for number in range(WRITERS)))))


@pytest.mark.parametrize("name", SERVERS)
async def test_idle_nodes_keep_their_leases_while_another_client_writes(name: str) -> None:
    async with lab.start(name, members=3) as cluster, AsyncExitStack() as stack:
        members = []
        for number in range(NODES):
            config = NodeConfig(name=f"idle-{number}", store=cluster.url, http="off", lease_s=LEASE_S)
            await (node := Node(App("idle"), config)).start()
            stack.push_async_callback(node.close)
            members.append(node.runtime.block(MembershipBlock).membership)
        leases = [each.lease for each in members]
        writer = await asyncio.create_subprocess_exec(
            sys.executable, __file__, cluster.url, stdout=asyncio.subprocess.PIPE
        )
        printed, _ = await writer.communicate()
        assert int(printed) > WRITERS
        assert [each.lease for each in members] == leases
        async with client(cluster.url) as store:
            for lease in leases:
                await store.renew(lease.id)


if __name__ == "__main__":
    asyncio.run(write(sys.argv[1]))
