"""Handlers, raw peers that speak the wire's bytes by hand, and certificates."""

import asyncio
import ssl
import subprocess
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Self

import msgspec
from authority import Authority
from requirements import program

from coterie._core.codec.frames import PREFIX, FrameSplitter
from coterie._core.ports.wire import Channel, Handlers, Request
from coterie._core.system import SystemClock, SystemEntropy
from coterie.peers.tcp import TcpWire, WireConfig
from coterie.peers.tcp._handshake import CallerHandshake
from coterie.peers.tcp.messages import Message, Welcome, decode, encode
from coterie.peers.tls.credentials import FileCredentials, KeyCredentials

__all__ = ["Answers", "Pki", "Raw", "Wires", "call", "eventually", "framed", "open_wires"]

packed = msgspec.msgpack.encode


def framed(message: Message | bytes) -> bytes:
    """Return a frame with one message, or with any content."""
    content = message if isinstance(message, bytes) else encode([message])
    return PREFIX.pack(len(content)) + content


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until `condition()` is true."""
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.002)


class Answers:
    """Handlers: `echo`, `grow` to a size, `wait` for the release, `fail after` it, `fail` at once, `error`.

    Streams: `count`, `endless`, `error`.
    """

    def __init__(self) -> None:
        self.release = asyncio.Event()
        self.started = 0
        self.cancelled = 0
        self.produced = 0
        self.datagrams: list[bytes] = []
        self.error = ""
        self.handlers = Handlers(request=self.request, stream=self.stream, datagram=self._datagram)

    async def request(self, request: Request) -> bytes:
        self.started += 1
        value = msgspec.msgpack.decode(request.body)
        try:
            match request.target:
                case "wait" | "fail after":
                    await self.release.wait()
                    if request.target == "fail after":
                        raise ValueError(str(value))
                case "who":
                    value = request.identity
                case "grow":
                    value = b"x" * value
                case "fail":
                    raise ValueError(value)
                case "error":
                    raise ValueError(self.error)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return packed(value)

    async def stream(self, request: Request) -> AsyncGenerator[bytes]:
        self.started += 1
        value = msgspec.msgpack.decode(request.body)
        try:
            if request.target == "error":
                raise ValueError(self.error)
            if request.target == "endless":
                while True:
                    self.produced += 1
                    yield packed(b"x" * value)
            for index in range(value):
                self.produced += 1
                yield packed(index)
        finally:
            self.cancelled += request.target == "endless"

    def _datagram(self, body: bytes, peer: str) -> None:
        self.datagrams.append(body)


async def call(channel: Channel, value: Any = 1, target: str = "echo", *, timeout_s: float = 20.0) -> Any:
    """Call a handler of `Answers`."""
    return msgspec.msgpack.decode(await channel.request(target, packed(value), timeout_s=timeout_s))


class Raw:
    """A peer that sends what it is told to, byte by byte."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._splitter = FrameSplitter(1 << 30)
        self._messages: list[Message] = []

    @classmethod
    async def connect(cls, address: str, **options: Any) -> Self:
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port), **options))

    @classmethod
    async def greeted(cls, address: str, *, key: str = "") -> Self:
        """Connect and go through the handshake."""
        raw = cls(*await asyncio.open_connection(*_host_port(address)))
        handshake = raw.handshake(key)
        await raw.send(handshake.hello())
        welcome = await raw.receive()
        assert isinstance(welcome, Welcome)
        proof = handshake.receive(welcome)
        if proof is not None:
            await raw.send(proof)
        return raw

    def handshake(self, key: str) -> CallerHandshake:
        """Return the caller's side of a handshake on this connection."""
        ends = ("{}:{}".format(*self.writer.get_extra_info(end)) for end in ("sockname", "peername"))
        return CallerHandshake(key, b"n" * 16, " ".join(ends))

    async def send(self, *messages: Message | bytes) -> None:
        await self.write(b"".join(map(framed, messages)))

    async def write(self, data: bytes) -> None:
        """Write `data`. That the other end has hung up already is found by reading."""
        with suppress(ConnectionError):
            self.writer.write(data)
            await self.writer.drain()

    async def receive(self) -> Message | None:
        """Return the next message, or None at the end."""
        async with asyncio.timeout(300):
            while not self._messages:
                try:
                    data = await self.reader.read(65536)
                except ConnectionError:
                    return None
                if not data:
                    return None
                for frame in self._splitter.feed(data):
                    self._messages += decode(frame)
        return self._messages.pop(0)

    async def rest(self) -> list[Message]:
        """Return all messages until the other end hangs up."""
        messages = []
        while (message := await self.receive()) is not None:
            messages.append(message)
        return messages

    async def close(self) -> None:
        self.writer.close()
        with suppress(ConnectionError, ssl.SSLError):
            await self.writer.wait_closed()

    def vanish(self) -> None:
        self.writer.transport.abort()


def _host_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


class Wires:
    """A listener of `Answers`, and wires to call it with."""

    def __init__(self) -> None:
        self.answers = Answers()
        self.wires: list[TcpWire] = []
        self.listener: Any = None
        self.raws: list[Raw] = []

    @property
    def address(self) -> str:
        return str(self.listener.address)

    def wire(self, **options: Any) -> TcpWire:
        entropy = options.pop("entropy", None) or SystemEntropy()
        self.wires.append(TcpWire(entropy=entropy, config=WireConfig(**options)))
        return self.wires[-1]

    async def listen(self, address: str = "127.0.0.1:0", **options: Any) -> Any:
        self.listener = await self.wire(**options).listen(address, self.answers.handlers)
        return self.listener

    def channel(self, address: str = "", **options: Any) -> Channel:
        return self.wire(**options).connect(address or self.address)

    async def raw(self, *, key: str = "") -> Raw:
        """Return a raw peer of the listener that has done the handshake."""
        self.raws.append(await Raw.greeted(self.address, key=key))
        return self.raws[-1]

    async def stranger(self, **options: Any) -> Raw:
        """Return a raw peer of the listener that has said nothing yet."""
        self.raws.append(await Raw.connect(self.address, **options))
        return self.raws[-1]


@asynccontextmanager
async def open_wires() -> AsyncIterator[Wires]:
    """Open wires; at the end no task and no connection may be left."""
    before = asyncio.all_tasks()
    wires = Wires()
    try:
        yield wires
    finally:
        for raw in wires.raws:
            raw.vanish()
        for wire in wires.wires:
            await wire.close()
    if wires.listener is not None:
        assert wires.listener.pending == 0
        assert not wires.listener.connections
    await eventually(lambda: not asyncio.all_tasks() - before - {asyncio.current_task()})


class WrongClock(SystemClock):
    offset_s = 0.0

    def time(self) -> float:
        return time.time() + self.offset_s


class Pki:
    """A CA, and the files of its hosts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = Authority.create(time.time() - 30 * 86400)

    def host(self, name: str, *, age_s: float = 0, app: str = "shop", members: Any = ()) -> FileCredentials:
        self.authority.issue_files(self.directory / name, app, name, time.time() - age_s)
        return FileCredentials(self.directory / name, clock=WrongClock(), members=members)


def from_key(key: str, name: str) -> KeyCredentials:
    return KeyCredentials(key, "shop", name, clock=SystemClock(), entropy=SystemEntropy())


def foreign_pki(directory: Path, names: dict[str, str]) -> None:
    """Have the openssl command make a root, an intermediate, and a folder of SPIRE's files for each name."""

    def make(name: str, issuer: str, *extensions: str) -> bytes:
        command = f"req -x509 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt -days 2"
        command += " -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
        command += f" -CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
        command += "".join(f" -addext {extension}" for extension in extensions)
        subprocess.run([program("openssl"), *command.split()], cwd=directory, check=True, capture_output=True)
        return (directory / f"{name}.crt").read_bytes()

    root, middle = make("root", "", "keyUsage=keyCertSign"), make("middle", "root", "keyUsage=keyCertSign")
    for name, identity in names.items():
        leaf = make(name, "middle", f"subjectAltName={identity}", "basicConstraints=critical,CA:FALSE")
        (directory / name).mkdir()
        (directory / name / "svid.pem").write_bytes(leaf + middle)
        (directory / name / "svid_bundle.pem").write_bytes(root)
        (directory / f"{name}.key").rename(directory / name / "svid_key.pem")
