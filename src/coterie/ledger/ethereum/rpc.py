"""A JSON-RPC client for one Ethereum chain. Source: "Ethereum JSON-RPC Specification".

Providers put an API key into the URL, so errors and logs must never quote the URL.
"""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import msgspec
lazy import aiohttp

from coterie._core.effects.stalls import mark_waiting_on
from coterie._core.ports.context import current
from coterie._core.telemetry.logs import conceal, redact
from coterie.errors import InvalidConfiguration, Unavailable

ADDRESS = re.compile(r"0x[0-9a-fA-F]{40}")
Quantity = Annotated[str, msgspec.Meta(pattern="^0x[0-9a-fA-F]{1,64}$")]
"""An integer in Ethereum's JSON-RPC encoding: a hexadecimal string such as `0x1a`."""
_TIMEOUT_S = 30
_CONNECT_S = 5
_MAX_RESPONSE_BYTES = 64 * 1024 * 1024


class RpcRefused(Unavailable):
    """The server has returned a JSON-RPC error. Unless the caller handles it, it counts as an outage."""


class ChainBlock(msgspec.Struct, frozen=True, rename="camel"):
    number: Quantity
    hash: str
    parent_hash: str
    base_fee_per_gas: Quantity = "0x0"

    @property
    def height(self) -> int:
        return int(self.number, 16)


class _Error(msgspec.Struct):
    message: str = ""


class _Response(msgspec.Struct):
    result: msgspec.Raw = msgspec.Raw(b"null")
    error: _Error | None = None


class EthereumRpc:
    """Sends JSON-RPC requests to the server of one chain.

    A block is final once `confirmations` blocks follow it or, if that is None, once the chain finalizes it.
    """

    def __init__(self, name: str, url: str, chain_id: int, confirmations: int | None) -> None:
        self.name: str = f"the chain {name!r}"
        self.chain_id: int = chain_id
        self._url = url
        self._confirmations = confirmations
        self._is_checked = False
        """Whether the URL is known to lead to the right chain."""
        conceal(url)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Keep an HTTP session open while a node runs.

        Raises `InvalidConfiguration` if the URL leads to the wrong chain, but tolerates an outage.
        """
        timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S, connect=_CONNECT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            current().bindings[aiohttp.ClientSession, self] = http
            with suppress(Unavailable):
                await self._check_url()
            yield

    async def request[T](self, result: type[T], method: str, *parameters: object) -> T:
        """Call a JSON-RPC method, and decode its result. Raises `RpcRefused` or `Unavailable`."""
        await self._check_url()
        return await self._post(result, method, parameters)

    async def number(self, method: str, *parameters: object) -> int:
        return int(await self.request(Quantity, method, *parameters), 16)

    async def block(self, which: int | str) -> ChainBlock:
        """Return a block by its height, or by a tag such as `latest`."""
        tag = hex(which) if isinstance(which, int) else which
        return await self.request(ChainBlock, "eth_getBlockByNumber", tag, False)

    async def final_height(self) -> int:
        """Return the height of the latest block that no reorganisation will replace."""
        if self._confirmations is None:
            return (await self.block("finalized")).height
        return max(0, await self.number("eth_blockNumber") - self._confirmations)

    async def _check_url(self) -> None:
        if self._is_checked:
            return
        if not re.match(r"https?://[^/]", self._url):
            raise InvalidConfiguration(f"the URL of {self.name} must begin with https:// or http://")
        found = int(await self._post(Quantity, "eth_chainId", ()), 16)
        if found != self.chain_id:
            raise InvalidConfiguration(f"the URL of {self.name} leads to chain {found}, not {self.chain_id}")
        self._is_checked = True

    async def _post[T](self, result: type[T], method: str, parameters: tuple[object, ...]) -> T:
        http: aiohttp.ClientSession = current().bindings[aiohttp.ClientSession, self]
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}
        body = bytearray()
        problem = "an invalid response"
        try:
            async with http.post(self._url, json=request, allow_redirects=False) as reply:
                if not reply.ok:
                    problem = f"the status {reply.status}"
                while piece := await reply.content.read(_MAX_RESPONSE_BYTES - len(body)):
                    body += piece
            response = msgspec.json.decode(body, type=_Response)
            if response.error is None:
                return msgspec.json.decode(response.result, type=result)
        except (aiohttp.ClientError, TimeoutError, RuntimeError) as error:  # The last: the node is closing.
            problem = type(error).__name__
        except msgspec.DecodeError, ValueError:  # Also `null` for a block: a server may lag behind others.
            pass
        else:
            raise RpcRefused(
                f"{self.name} rejected the request {method}: {_redact_url(self._url, response.error.message)}"
            )
        outage = Unavailable(f"{method} at {self.name} failed with {problem}")
        raise mark_waiting_on(outage, "the Ethereum server")


def _redact_url(url: str, message: str) -> str:
    for part in (url, *re.findall(r"[\w-]{8,}", url), *re.findall(r"//[^/:]*:([^/]+)@", url)):
        message = message.replace(part, "(secret)")
    return redact(message, 300)
