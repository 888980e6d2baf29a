"""Minimal HTTP, Redis, ZooKeeper and Kafka clients, so that health checks need no client library."""

import asyncio
import json
import ssl
import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

from .network import Address

_TIMEOUT_S = 2.0


class NotYet(Exception):
    """A server does not respond, or is not ready yet. The message contains its response."""


async def http_json(
    address: Address,
    path: str,
    body: Mapping[str, object] | None = None,
    *,
    tls: ssl.SSLContext | None = None,
    headers: Mapping[str, str] | None = None,
) -> Any:
    """GET `path`, or POST `body` to it as JSON, and return the decoded reply.

    Raises:
        NotYet: no connection, no reply in two seconds, or a status other than 200.
    """
    content = b"" if body is None else json.dumps(body).encode()
    method = "GET" if body is None else "POST"
    lines = [f"{method} {path} HTTP/1.1", f"Host: {address}", "Connection: close"]
    lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
    if body is not None:
        lines += ["Content-Type: application/json", f"Content-Length: {len(content)}"]
    request = "\r\n".join([*lines, "", ""]).encode() + content
    async with _connection(address, tls) as (reader, writer):
        writer.write(request)
        reply = await reader.read()
    head, _, rest = reply.partition(b"\r\n\r\n")
    status, *fields = head.decode("latin-1").split("\r\n")
    if "transfer-encoding: chunked" in [field.lower() for field in fields]:
        rest = _dechunked(rest)
    if status.split(" ")[1:2] != ["200"]:
        raise NotYet(f"{path}: {status} {rest[:300].decode(errors='replace')}")
    try:
        return json.loads(rest)
    except ValueError as error:
        raise NotYet(f"{path}: {error}") from error


@asynccontextmanager
async def _connection(
    address: Address, tls: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect for two seconds at most. Raises `NotYet` if the member does not answer in that time."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*address, ssl=tls)
            try:
                yield reader, writer
            finally:
                writer.transport.abort()
    except (OSError, TimeoutError, EOFError) as error:
        raise NotYet(f"{address}: {str(error) or 'no answer'}") from error


def _dechunked(content: bytes) -> bytes:
    whole = bytearray()
    while content:
        size, _, content = content.partition(b"\r\n")
        length = int(size, 16)
        if length == 0:
            break
        whole += content[:length]
        content = content[length + 2 :]
    return bytes(whole)


async def redis_command(
    address: Address, *words: str, login: tuple[str, ...] = (), tls: ssl.SSLContext | None = None
) -> str:
    """Send a command, after AUTH with `login` if given, and return its reply as text.

    Raises:
        NotYet: no connection, no reply in two seconds, or an error.
    """
    async with _connection(address, tls) as (reader, writer):
        reply = "+OK"
        commands = [words]
        if login:
            commands.insert(0, ("AUTH", *login))
        for command in commands:
            parts = [word.encode() for word in command]
            writer.write(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(p), p) for p in parts))
            reply = (await reader.readline()).decode().rstrip()
            if reply.startswith("-") or not reply:
                raise NotYet(f"{address}: {reply or 'closed'}")
            if reply.startswith("$"):
                reply = (await reader.readexactly(int(reply[1:]) + 2)).decode().rstrip()
        return reply


async def zookeeper_command(address: Address, word: str, *, tls: ssl.SSLContext | None = None) -> str:
    """Send one of ZooKeeper's commands of four letters, and return its reply.

    Raises:
        NotYet: no connection, or no reply in two seconds.
    """
    async with _connection(address, tls) as (reader, writer):
        writer.write(word.encode())
        return (await reader.read()).decode(errors="replace")


async def kafka_brokers(address: Address) -> set[int]:
    """Return the ids of the brokers that a broker of Kafka knows and takes to be alive.

    Raises:
        NotYet: no connection, or no reply in two seconds.
    """
    async with _connection(address) as (reader, writer):
        # Metadata, version 5, number 0, no client's name, no topics.
        request = struct.pack(">hhihi?", 3, 5, 0, -1, 0, False)
        writer.write(struct.pack(">i", len(request)) + request)
        reply = await reader.readexactly(*struct.unpack(">i", await reader.readexactly(4)))
    (count,) = struct.unpack_from(">i", reply, 8)
    offset = 12
    brokers = set()
    for _ in range(count):  # Each has a number, a host, a port, and a rack or none.
        number, host_bytes = struct.unpack_from(">ih", reply, offset)
        offset += 10 + host_bytes
        (rack_bytes,) = struct.unpack_from(">h", reply, offset)
        offset += 2 + max(0, rack_bytes)
        brokers.add(number)
    return brokers
