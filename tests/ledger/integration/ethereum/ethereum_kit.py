"""A real anvil that mines only when it is told to, and two contracts in bytecode."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
from free_ports import free_ports
from requirements import program

from coterie import App
from coterie.ledger.ethereum import Ethereum
from coterie.ledger.ethereum.sending import _accounts

CHAIN_ID = 31337
FINAL = 4
"""A block is final below so many others: two epochs."""
GWEI, ETHER = 10**9, 10**18
KEY, NEW_KEY = "0x" + "a1b2" * 16, "c3d4" * 16
WALLET, NEW_WALLET = _accounts((KEY, NEW_KEY))  # Importing the library here would raise the recursion limit.
ACCOUNT, NEW_ACCOUNT = WALLET.address, NEW_WALLET.address
BOB, STRANGER, EMITTER, REVERTER = ("0x" + each * 20 for each in ("b0", "57", "e1", "fd"))
REVERTS = "0x5f5ffd"
EMITS = "0x6020355f525f5b8060205fa1600101805f351160065700"
"""Called with two words, `count` and `tag`: for number in range(count): LOG1(topic=number, data=tag)."""


class Anvil:
    def __init__(self, url: str, http: aiohttp.ClientSession, folder: Path) -> None:
        self.url, self.http, self.folder = url, http, folder

    async def ask(self, method: str, *parameters: object) -> Any:
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}
        async with self.http.post(self.url, json=request) as reply:
            answer = await reply.json()
        assert "error" not in answer, answer
        return answer["result"]

    async def balance(self, account: str = BOB) -> int:
        return int(await self.ask("eth_getBalance", account, "latest"), 16)

    async def count(self, account: str = ACCOUNT) -> int:
        return int(await self.ask("eth_getTransactionCount", account, "latest"), 16)

    async def pool(self) -> list[dict[str, str]]:
        """Return the transactions that wait, also those behind a gap."""
        parts = (await self.ask("txpool_content")).values()
        return [each for part in parts for account in part.values() for each in account.values()]

    async def transaction(self, hash_: str) -> dict[str, str]:
        return await self.ask("eth_getTransactionByHash", hash_)

    async def mine(self, blocks: int = 1) -> None:
        await self.ask("anvil_mine", hex(blocks))

    async def emit(self, count: int, tag: int) -> None:
        """Mine a block with so many events."""
        call = {"from": STRANGER, "to": EMITTER, "gas": hex(5_000_000), "data": f"0x{count:064x}{tag:064x}"}
        await self.ask("eth_sendTransaction", call)
        await self.mine()

    async def mining[T](self, waiting: Awaitable[T]) -> T:
        """Mine until `waiting` has ended, and return its result."""
        task = asyncio.ensure_future(waiting)
        try:
            while not (await asyncio.wait([task], timeout=0.05))[0]:
                await self.mine()
            return task.result()
        finally:
            task.cancel()

    def chain(self, app: App, *, url: str = "", keys: tuple[str, ...] = (KEY,), **options: Any) -> Ethereum:
        (self.folder / "wallet").write_text("\n".join(keys))
        return Ethereum(
            app,
            "main",
            url=url or self.url,
            key_file=self.folder / "wallet",
            **{"chain_id": CHAIN_ID, "poll_s": 0.03} | options,
        )


@asynccontextmanager
async def started(folder: Path) -> AsyncIterator[Anvil]:
    port = free_ports()
    options = f"--host 127.0.0.1 --port {port} --no-mining --slots-in-an-epoch 2 --auto-impersonate --quiet"
    with subprocess.Popen([program("anvil"), *options.split(), "--cache-path", folder]) as process:
        try:
            async with aiohttp.ClientSession() as http:
                anvil = Anvil(f"http://127.0.0.1:{port}", http, folder)
                while not await _answers(anvil):
                    assert process.poll() is None, "anvil has ended"
                    await asyncio.sleep(0.02)
                for each in (ACCOUNT, NEW_ACCOUNT, STRANGER):
                    await anvil.ask("anvil_setBalance", each, hex(1000 * ETHER))
                await anvil.ask("anvil_setCode", EMITTER, EMITS)
                await anvil.ask("anvil_setCode", REVERTER, REVERTS)
                await anvil.mine(2 * FINAL)
                yield anvil
        finally:
            process.kill()


async def _answers(anvil: Anvil) -> bool:
    try:
        return bool(await anvil.ask("eth_chainId"))
    except aiohttp.ClientConnectionError:
        return False


async def until(look: Callable[[], Any]) -> Any:
    """Return the first true answer of a function, `async` or plain. The test's own timeout ends the wait."""
    while not (found := await answer if isinstance(answer := look(), Awaitable) else answer):
        await asyncio.sleep(0.02)
    return found
