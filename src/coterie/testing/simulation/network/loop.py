"""`SimulationLoop`: the virtual loop with a simulated network under asyncio's own transports.

asyncio uses the network in three ways: it creates sockets, resolves names, and watches descriptors. This
module handles the last two. `host.patched_system` replaces `socket.socket` with `SimulatedSocket`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import Context
from typing import TYPE_CHECKING, Any, NoReturn

from ..errors import refuse
from ..host.environment import Environment
from ..loop.loop import VirtualLoop
from ..loop.scope import ProcessScope, leak
from ..tape import Tape
from .fabric import Fabric
from .names import lookup
from .sockets import Descriptors, SimulatedSocket, Watcher

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike


_THREADS = 32


class SimulationLoop(VirtualLoop):
    """An asyncio event loop whose time and network are simulated. One loop carries all hosts."""

    _transports: dict[int, asyncio.BaseTransport]

    def __init__(self, tape: Tape, **options: Any) -> None:
        super().__init__(**options)
        self.tape = tape
        self.fabric: Fabric = Fabric(self, tape)
        self.descriptors: Descriptors = Descriptors(self.fabric)
        self.environments: dict[ProcessScope, Environment] = {
            self.world: Environment(self.descriptors, self.fabric.world, "world", 0)
        }
        # asyncio holds transports weakly, and warns when one is collected that nobody has closed. Those of
        # a killed process are never closed, so they are not to be collected either.
        self._transports = {}

    def close(self) -> None:
        for thread in [each for each in self.threads if each.is_idle]:
            thread.dismiss()
        leak(self._transports)
        super().close()

    @property
    def environment(self) -> Environment:
        """The environment of the running code: its simulated `Process`, or that of the test itself."""
        return self.environments[self.scope]

    async def getaddrinfo(
        self,
        host: bytes | str | None,
        port: bytes | str | int | None,
        *,
        family: int = 0,
        type: int = 0,  # noqa: A002 - asyncio names the parameters
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        return await lookup(
            self.fabric, self.environment.stack, host, port, family=family, kind=type, flags=flags
        )

    # All of asyncio's waiting on sockets goes through these four methods.

    def _add_reader(
        self,
        fd: FileDescriptorLike,
        callback: Callable[..., object],
        *args: object,
        context: Context | None = None,
    ) -> Watcher:
        return self._socket(fd).watch("readable", Watcher(callback, args, context))

    def _add_writer(
        self,
        fd: FileDescriptorLike,
        callback: Callable[..., object],
        *args: object,
        context: Context | None = None,
    ) -> Watcher:
        return self._socket(fd).watch("writable", Watcher(callback, args, context))

    def _remove_reader(self, fd: FileDescriptorLike) -> bool:
        return self._unwatch("readable", fd)

    def _remove_writer(self, fd: FileDescriptorLike) -> bool:
        return self._unwatch("writable", fd)

    def _socket(self, fd: FileDescriptorLike) -> SimulatedSocket:
        try:
            return self.descriptors.open[fd if isinstance(fd, int) else fd.fileno()]
        except KeyError:
            raise refuse(
                f"watching the descriptor {fd!r}", "use a socket that was made inside of a host"
            ) from None

    def _unwatch(self, what: str, fd: FileDescriptorLike) -> bool:
        found = self.descriptors.open.get(fd if isinstance(fd, int) else fd.fileno())
        return found is not None and found.unwatch(what)

    async def _accept_connection2(
        self,
        factory: object,
        conn: SimulatedSocket,
        extra: object,
        tls: object,
        server: Any,
        *more: object,
        **options: object,
    ) -> None:
        """Serve a connection, unless its server was closed since.

        asyncio leaves such a connection to the garbage collector, which a simulation cannot rely on.
        """
        if not server.sockets:
            conn.close()
            return
        serve: Callable[..., Awaitable[object]] = super()._accept_connection2  # type: ignore[misc]
        await serve(factory, conn, extra, tls, server, *more, **options)

    # The trace hashes only the size of encrypted data, because TLS keys differ in every run.

    def _make_ssl_transport(self, rawsock: SimulatedSocket, *args: object, **options: object) -> object:
        rawsock.encrypted()
        make: Callable[..., object] = super()._make_ssl_transport  # type: ignore[misc]
        return make(rawsock, *args, **options)

    async def start_tls(self, transport: Any, *args: Any, **options: Any) -> Any:
        self.descriptors.open[transport.get_extra_info("socket").fileno()].encrypted()
        return await super().start_tls(transport, *args, **options)

    # Each process has a default executor of its own.

    def run_in_executor[*Ts, T](
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        if executor is None:
            executors = self.environment.executors
            executor = executors.get(None) or executors.setdefault(None, ThreadPoolExecutor(_THREADS))
        return asyncio.wrap_future(executor.submit(func, *args), loop=self)

    def set_default_executor(self, executor: Executor) -> None:
        self.environment.executors[None] = executor

    # Signals reach the process whose code asked for them; `World.signal` sends them.

    def add_signal_handler[*Ts](self, sig: int, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        self.environment.signals[int(sig)] = (callback, args)

    def remove_signal_handler(self, sig: int) -> bool:
        table = self.environment.signals
        if not isinstance(table.get(int(sig)), tuple):
            return False
        del table[int(sig)]
        return True

    # Operations that cannot be simulated.

    async def subprocess_exec(self, *args: object, **options: object) -> NoReturn:
        raise refuse("a subprocess", "use a fake, or a task with process=True")

    async def subprocess_shell(self, *args: object, **options: object) -> NoReturn:
        await self.subprocess_exec()

    async def connect_read_pipe(self, *args: object, **options: object) -> NoReturn:
        raise refuse("a pipe", "use a simulated socket")

    async def connect_write_pipe(self, *args: object, **options: object) -> NoReturn:
        await self.connect_read_pipe()
