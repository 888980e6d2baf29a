"""The messages of PostgreSQL's wire protocol, version 3, as far as the simulator has to understand them."""

import asyncio
import struct
from typing import NamedTuple

_CANCEL = 80877102
_TLS = 80877103
_GSS = 80877104
_LAST_OF_REQUEST = b"QSHcfX"
"""Query, Sync, Flush, CopyDone, CopyFail, Terminate. A client waits only after one of these."""


class PostgresMessage(NamedTuple):
    """A message of PostgreSQL's wire protocol. The startup message has an empty `kind`."""

    kind: bytes
    body: bytes = b""

    def __bytes__(self) -> bytes:
        return self.kind + struct.pack("!i", len(self.body) + 4) + self.body

    def field(self, letter: bytes) -> str:
        """Return a field of an error or a notice: `C` is the SQLSTATE, and `M` the text."""
        found = (each[1:] for each in self.body.split(b"\0") if each.startswith(letter))
        return next(found, b"").decode(errors="replace")


class Greeting(NamedTuple):
    """A client's first message: either startup parameters, or the process id whose query it `cancels`."""

    parameters: dict[bytes, bytes]
    cancels: int = 0


def startup(parameters: dict[bytes, bytes]) -> PostgresMessage:
    """Return the message that begins a session."""
    pairs = b"".join(b"%s\0%s\0" % pair for pair in parameters.items())
    return PostgresMessage(b"", struct.pack("!hh", 3, 0) + pairs + b"\0")


def query(sql: str) -> PostgresMessage:
    """Return the message that runs statements without parameters."""
    return PostgresMessage(b"Q", sql.encode() + b"\0")


def error(state: str, text: str, severity: str = "ERROR") -> PostgresMessage:
    """Return an error with its SQLSTATE."""
    return PostgresMessage(b"E", f"S{severity}\0V{severity}\0C{state}\0M{text}\0\0".encode())


def parse_bind(bind: PostgresMessage) -> tuple[bytes, list[str]]:
    """Return the prepared statement's name from a Bind message, and its parameters formatted for display."""
    _, name, body = bind.body.split(b"\0", 2)
    at = 4 + 2 * int.from_bytes(body[:2])  # After the formats and the number of values.
    values: list[str] = []
    for _ in range(int.from_bytes(body[at - 2 : at])):
        (size,) = struct.unpack_from("!i", body, at)
        values.append("NULL" if size < 0 else _shown(body[at + 4 : at + 4 + min(size, 40)]))
        at += 4 + max(size, 0)
    return name, values


def _shown(value: bytes) -> str:
    """Format a parameter for display, guessing its type, which only the server knows."""
    text = value.decode(errors="replace")
    if text.isprintable() and "\N{REPLACEMENT CHARACTER}" not in text[:-1]:
        return repr(text)
    number = int.from_bytes(value, signed=True)
    return str(number) if abs(number) < 2**40 else f"0x{value.hex()}"


async def read_greeting(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Greeting:
    """Read the first message of a client, and decline encryption."""
    while True:
        body = await _read_body(reader)
        code = int.from_bytes(body[:4])
        if code not in {_TLS, _GSS}:
            break
        writer.write(b"N")
    if code == _CANCEL:
        return Greeting({}, cancels=int.from_bytes(body[4:8]))
    words = body[4:-2].split(b"\0")
    return Greeting(dict(zip(words[::2], words[1::2], strict=False)))


async def read_request(reader: asyncio.StreamReader) -> list[PostgresMessage]:
    """Read a client's messages up to the one after which it waits for a response, such as Sync."""
    request: list[PostgresMessage] = []
    while not request or request[-1].kind not in _LAST_OF_REQUEST:
        request.append(PostgresMessage(await reader.readexactly(1), await _read_body(reader)))
    return request


async def _read_body(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - 4)
