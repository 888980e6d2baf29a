"""A client for Consul's HTTP API. It uses one agent until that fails, and then the next."""

import asyncio
from dataclasses import dataclass
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from coterie.engines.api import Entropy
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable

from ..records.small import MembersConfig

_MAX_REQUEST_BYTES = 512 * 1024
"""The maximum request size. An agent disconnects during a much larger request, which hides the outcome."""
_MAX_RESPONSE_BYTES = 512 * 1024 * 1024


@dataclass(frozen=True, kw_only=True)
class ConsulConfig(MembersConfig):
    """The settings in a URL such as `consul://:TOKEN@host1:8500,host2:8500?prefix=shop`."""

    scheme = "consul"
    port = 8500
    login = ":TOKEN"

    max_in_flight: int = 32  # Each takes a connection, of which an agent allows a host 100 or 200.

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.user and not self.password:  # Logs hide passwords, but not names.
            raise InvalidConfiguration(
                "the token in a Consul URL must follow a colon", hint="write consul://:TOKEN@HOST"
            )


class ConsulResponse(NamedTuple):
    status: int
    body: bytes
    revision: int
    """The header `X-Consul-Index`. A blocking query with this index waits for later changes."""


def denied(config: ConsulConfig) -> PermissionDenied:
    return PermissionDenied(
        f"{config.server_name} denied access to {config.prefix}/",
        hint=f'write consul://:TOKEN@HOST, with a token that has key_prefix "{config.prefix}/" and write',
    )


class ConsulClient:
    """An HTTP client for the agents of Consul. It sends each request once."""

    def __init__(self, config: ConsulConfig, entropy: Entropy) -> None:
        self._config = config
        self._member = entropy.randbelow(len(config.endpoints))
        self._blocking_queries: set[asyncio.Timeout] = set()
        """The timeouts of the blocking queries that are in flight."""
        token = config.password
        if not (token.isascii() and token.isprintable()):
            raise InvalidConfiguration("the token in a Consul URL must be printable ASCII")
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=config.tls_context() or True),
            headers={"x-consul-token": token} if token else None,
            middlewares=[_send_once],
            timeout=aiohttp.ClientTimeout(connect=config.attempt_timeout_s / 2),
        )

    async def request(self, path: str, body: bytes | None = None, *, wait_s: float = 0) -> ConsulResponse:
        """GET a path, or PUT a body. The status of the answer is 200, 404 or 409."""
        if body and len(body) > _MAX_REQUEST_BYTES:
            raise TooLarge(
                f"a commit to Consul must have at most {_MAX_REQUEST_BYTES:,} bytes of JSON, got "
                f"{len(body):,}"
            )
        config = self._config
        member = self._member
        scheme = "https" if config.tls else "http"
        url = f"{scheme}://{config.endpoints[member]}/v1/{path}"
        timeout = asyncio.timeout(config.attempt_timeout_s + 2 * wait_s)
        try:
            async with timeout:
                if wait_s:
                    self._blocking_queries.add(timeout)
                request = self._http.request("PUT" if body else "GET", url, data=body, allow_redirects=False)
                async with request as response:
                    return self._checked(await _read(response))
        except (Unavailable, TimeoutError, aiohttp.ClientError) as error:
            self._blocking_queries.discard(timeout)
            self._fail_over(member)
            if isinstance(error, Unavailable):
                raise
            raise Unavailable(f"{config.endpoints[member]} did not respond") from error
        finally:
            self._blocking_queries.discard(timeout)

    async def close(self) -> None:
        await self._http.close()

    def _checked(self, answer: ConsulResponse) -> ConsulResponse:
        status = answer.status
        if status in {HTTPStatus.OK, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}:
            return answer
        text = answer.body[:200].decode(errors="replace").strip()
        if status == HTTPStatus.FORBIDDEN or "ACL not found" in text:
            raise denied(self._config)
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise TooLarge(f"Consul rejected the commit: {text}")
        if status == HTTPStatus.BAD_REQUEST:
            raise InvalidConfiguration(
                f"{self._config.server_name} rejected the request: {text}",
                hint="check whether the server requires TLS",
            )
        refused = status == HTTPStatus.TOO_MANY_REQUESTS or text.endswith("No cluster leader")
        raise Unavailable(f"{status} {text}", outcome=Outcome.NOT_APPLIED if refused else Outcome.UNKNOWN)

    def _fail_over(self, member: int) -> None:
        """Switch to the next agent, and end the blocking queries, which the failed one may never answer."""
        if member == self._member:
            self._member = (member + 1) % len(self._config.endpoints)
            while self._blocking_queries:
                timeout = self._blocking_queries.pop()
                if not timeout.expired():
                    timeout.reschedule(0)


async def _read(response: aiohttp.ClientResponse) -> ConsulResponse:
    body = bytearray()
    index = response.headers.get("x-consul-index", "")
    async for piece in response.content.iter_any():
        body += piece
        if len(body) > _MAX_RESPONSE_BYTES:
            raise Unavailable(f"a response from Consul exceeds the limit of {_MAX_RESPONSE_BYTES:,} bytes")
    return ConsulResponse(response.status, bytes(body), int(index) if index.isdecimal() else 0)


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Translate aiohttp's errors before it can retry on them, since a repeated PUT could commit twice."""
    agent = request.url.authority
    try:
        return await send(request)
    except aiohttp.ClientConnectorCertificateError as error:
        hint = "set ca_file to the certificate of the server's CA"
        raise InvalidConfiguration(
            f"the certificate of {agent} is not trusted: {error.certificate_error}", hint=hint
        ) from error
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise Unavailable(f"{agent} cannot be reached: {error}", outcome=Outcome.NOT_APPLIED) from error
    except aiohttp.ClientError as error:
        raise Unavailable(f"the connection to {agent} was lost: {error}") from error
