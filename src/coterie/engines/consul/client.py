"""Requests to Consul's HTTP API, at one agent until it fails."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from coterie.engines.api import Entropy
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable

from ..records.small import MembersConfig

__all__ = ["ConsulClient", "ConsulConfig", "denied"]

_MAX_REQUEST_BYTES = 512 * 1024
"""An agent hangs up in the middle of a much larger one, and the outcome would seem unknown."""
_MAX_ANSWER_BYTES = 512 * 1024 * 1024


@dataclass(frozen=True, kw_only=True)
class ConsulConfig(MembersConfig):
    """`consul://:TOKEN@host1:8500,host2:8500?prefix=shop`."""

    scheme = "consul"
    port = 8500
    login = ":TOKEN"

    max_in_flight: int = 32  # Each takes a connection, of which an agent allows a host 100 or 200.

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.user and not self.password:  # Logs hide passwords, but not names.
            raise InvalidConfiguration("a colon belongs before the token", hint="write consul://:TOKEN@HOST")


class ConsulResponse(NamedTuple):
    status: int
    body: bytes
    revision: int
    """What Consul calls the index: a query with it waits for later changes."""


def denied(config: ConsulConfig) -> PermissionDenied:
    return PermissionDenied(
        f"{config.server_name} does not let this client use {config.prefix}/",
        hint=f'write consul://:TOKEN@HOST, with a token that has key_prefix "{config.prefix}/" and write',
    )


class ConsulClient:
    """An HTTP client for the agents of Consul. It sends each request once."""

    def __init__(self, config: ConsulConfig, entropy: Entropy) -> None:
        self._config = config
        self._member = entropy.randbelow(len(config.endpoints))
        self._waits: set[asyncio.Timeout] = set()
        token = config.password
        if not (token.isascii() and token.isprintable()):
            raise InvalidConfiguration("the token of Consul must be printable ASCII")
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=config.tls_context() or True),
            headers={"x-consul-token": token} if token else None,
            middlewares=[_once],
            timeout=aiohttp.ClientTimeout(connect=config.attempt_timeout_s / 2),
        )

    async def ask(self, path: str, body: bytes | None = None, *, wait_s: float = 0) -> ConsulResponse:
        """GET a path, or PUT a body. The status of the answer is 200, 404 or 409."""
        if body and len(body) > _MAX_REQUEST_BYTES:
            raise TooLarge(
                f"a commit to Consul holds {_MAX_REQUEST_BYTES:,} bytes of JSON, not {len(body):,}"
            )
        config, member = self._config, self._member
        url = f"{'https' if config.tls else 'http'}://{config.endpoints[member]}/v1/{path}"
        limit = asyncio.timeout(config.attempt_timeout_s + 2 * wait_s)
        try:
            async with limit:
                if wait_s:
                    self._waits.add(limit)
                request = self._http.request("PUT" if body else "GET", url, data=body, allow_redirects=False)
                async with request as response:
                    return self._checked(await _read(response))
        except (Unavailable, TimeoutError, aiohttp.ClientError) as error:
            self._waits.discard(limit)
            self._turn_from(member)
            if isinstance(error, Unavailable):
                raise
            raise Unavailable(f"{config.endpoints[member]} has not answered") from error
        finally:
            self._waits.discard(limit)

    async def close(self) -> None:
        await self._http.close()

    def _checked(self, answer: ConsulResponse) -> ConsulResponse:
        if (status := answer.status) in {HTTPStatus.OK, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}:
            return answer
        text = answer.body[:200].decode(errors="replace").strip()
        if status == HTTPStatus.FORBIDDEN or "ACL not found" in text:
            raise denied(self._config)
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise TooLarge(f"Consul refuses the commit: {text}")
        if status == HTTPStatus.BAD_REQUEST:
            raise InvalidConfiguration(f"{self._config.server_name} says: {text}", hint="does it want TLS?")
        refused = status == HTTPStatus.TOO_MANY_REQUESTS or text.endswith("No cluster leader")
        raise Unavailable(f"{status} {text}", outcome=Outcome.NOT_APPLIED if refused else Outcome.UNKNOWN)

    def _turn_from(self, member: int) -> None:
        """Use the next agent. Those who wait for changes at this one might otherwise hear of none."""
        if member == self._member:
            self._member = (member + 1) % len(self._config.endpoints)
            while self._waits:
                if not (limit := self._waits.pop()).expired():
                    limit.reschedule(0)


async def _read(response: aiohttp.ClientResponse) -> ConsulResponse:
    body, index = bytearray(), response.headers.get("x-consul-index", "")
    async for piece in response.content.iter_any():
        body += piece
        if len(body) > _MAX_ANSWER_BYTES:
            raise Unavailable(f"an answer has more than {_MAX_ANSWER_BYTES:,} bytes")
    return ConsulResponse(response.status, bytes(body), int(index) if index.isdecimal() else 0)


async def _once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Raise our own errors. For some of aiohttp's, it would send a PUT again, and so commit twice."""
    agent = request.url.authority
    try:
        return await send(request)
    except aiohttp.ClientConnectorCertificateError as error:
        hint = "name the certificate of its authority with ca_file"
        raise InvalidConfiguration(f"{agent} is not trusted: {error.certificate_error}", hint=hint) from error
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise Unavailable(f"{agent} cannot be reached: {error}", outcome=Outcome.NOT_APPLIED) from error
    except aiohttp.ClientError as error:
        raise Unavailable(f"the connection to {agent} broke: {error}") from error
