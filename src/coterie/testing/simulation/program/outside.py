"""Fake external services: the ASGI apps of `@sim.outside` (stand-ins), and `httpx.MockTransport` handlers.

Each stand-in runs on a host with its name, which is never killed. These hosts share one copy of the program
with the host that checks invariants, so that an invariant can read a stand-in's variables.
"""

import asyncio
import contextvars
import errno
import inspect
import socket
import sys
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import closing, contextmanager
from functools import partial
from types import ModuleType

from msgspec.structs import replace
lazy from httpx import Request

from coterie._core.concurrency.background import backoff_s
from coterie._core.concurrency.synchronous import as_async
from coterie._core.ports.context import CURRENT
from coterie._ops.http import GatewayConfig
from coterie._ops.http.accepted import AcceptedConnections
from coterie._ops.http.request import AsgiMessage, Receive, Scope, Send
lazy from coterie._ops.http.connection import HttpConnection

from ...declarations import SimulationDeclarations
from ..errors import os_error, own_place, refuse
from ..faults import NOWHERE
from ..host import patched_tls
from ..host.environment import Environment
from ..host.patches import Patches
from ..nodes import WIRE_PORT, connected
from .checks.promises import OBSERVER
from .faults.aimed import AimedFault
from .stage import Stage

_REFUSED = "refuses a request"
_SLOW = "is slow to begin"
_LOST = "loses its answer"
_LATE = "answers late"
_DELAYED = "sends late"
_REPEATED = "sends again later"
_DOUBLED = "sends twice at once"
_WEBHOOK_ATTEMPTS = 100


@contextmanager
def outside_systems(stage: Stage) -> Generator[None]:
    """Within the block, let HTTP clients reach the fake services, and refuse all unknown addresses."""
    stage.world.network.on_unknown = _refuse_address
    with closing(Patches()) as patches:
        names = {name for each in stage.apps for name in each.declared.stand_ins}
        if names:
            patched_tls.patch(patches, names)
        for httpx in filter(None, map(sys.modules.get, ("httpx", "httpx2"))):
            fakes = _MockTransportFaults(stage, httpx)
            answers = {"handle_request": fakes.answer, "handle_async_request": fakes.answer_async}
            patches.simulate(httpx.MockTransport, answers)
        yield


def _refuse_address(name: str) -> None:
    if name not in {NOWHERE, f"localhost:{WIRE_PORT}"}:
        is_address = name.replace(".", "").isdigit() or ":" in name
        host = "its.host.name" if is_address else name
        what = f"a connection to {name}, which {own_place() or 'the program'} asks for,"
        raise refuse(what, f'declare a stand-in for it with @sim.outside("{host}")')


async def start_outside(stage: Stage) -> list[str]:
    """Start a host for each `@sim.outside` service, and return the host names once they are listening."""
    world = stage.world
    systems = dict[str, _FakeService]()
    for name in stage.declared.stand_ins:
        if name in world.hosts and stage is not stage.apps[0]:
            continue  # An earlier app has a stand-in for the same server.
        system = systems[name] = _FakeService(stage, name)
        world.add_host(name).modules = world.add_host(OBSERVER).modules
        process = await world.start(name, system.main, systems)
        await asyncio.wait((system.listening, process.ended), return_when=asyncio.FIRST_COMPLETED)
        world.check_processes()
    return list(systems)


def _send_webhook(systems: dict[str, _FakeService], deliver: partial[object]) -> None:
    system = systems.get(socket.gethostname())
    if system is None:
        raise refuse("a webhook from a promise", "send it from a stand-in")
    system.send_webhook(deliver)


class _FakeService:
    """Serves one `@sim.outside` app over HTTP and sends its webhooks, injecting faults into both."""

    def __init__(self, stage: Stage, name: str) -> None:
        self.listening: asyncio.Future[None] = stage.world.loop.create_future()
        self._stage = stage
        self._name = name
        self._tasks: set[asyncio.Task[None]] = set()

    async def main(self, systems: dict[str, _FakeService]) -> None:
        stage = self._stage
        watch = stage.watch(self._name, client=True)
        async with connected(stage.engine, stage.trial.app, watch=watch) as app:
            declared = app.state(SimulationDeclarations).stand_ins[self._name]
            self._asgi = declared.make()
            self._context = contextvars.copy_context()
            app.state(SimulationDeclarations).webhook_sender = partial(_send_webhook, systems)
            for port in declared.ports:
                await stage.world.loop.create_server(self._connection, self._name, port)
            self.listening.set_result(None)
            await asyncio.Event().wait()

    def _connection(self) -> asyncio.BaseProtocol:

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            # The next request waits until this returns, but must not wait for what follows the answer.
            answered = asyncio.Event()

            async def answer(message: AsgiMessage) -> None:
                await send(message)
                if message["type"] == "http.response.body" and not message.get("more_body"):
                    answered.set()

            async def judged() -> None:
                try:
                    await self._serve(connection.transport, scope, receive, answer)
                except Exception as error:  # noqa: BLE001 - judged here
                    self._stage.exceptions.judge(error, "the stand-in")
                finally:
                    answered.set()

            self._spawn(judged())
            await answered.wait()

        connection = HttpConnection(AcceptedConnections(GatewayConfig(), serve))
        return connection

    def _spawn(self, work: Coroutine[object, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, transport: asyncio.Transport, scope: Scope, receive: Receive, send: Send) -> None:
        world = self._stage.world
        client = transport.get_extra_info("peername")
        server = transport.get_extra_info("sockname")
        scope.update(scheme="http" if server[1] == 80 else "https", client=client, server=server)
        # The whole request is read first: it has its effect even if the caller gives up meanwhile.
        parts = [await receive()]
        while parts[-1].get("more_body"):
            parts.append(await receive())
        if parts[-1]["type"] == "http.disconnect":
            return
        caller = world.network.name_of(client[0])
        site = _site(self._name, scope["method"], scope["path"])
        fault = None if caller == OBSERVER else self._draw(site, _REFUSED, _SLOW, _LOST, _LATE)

        async def read() -> AsgiMessage:
            return parts.pop(0) if parts else await receive()

        async def answer(message: AsgiMessage) -> None:
            if message["type"] == "http.response.start":
                await _wait_if(fault, _LATE)
            if not (fault and fault.action == _LOST):
                await send({"headers": (), **message})

        if fault and fault.action == _REFUSED:
            return  # Without an answer, the server hangs up.
        await _wait_if(fault, _SLOW)
        if caller != OBSERVER:
            self._stage.history.activity += 1
        await self._asgi(scope, read, answer)

    def _draw(self, site: str, *actions: str) -> AimedFault | None:
        return self._stage.injector.draw(self._name, site, actions)

    def send_webhook(self, deliver: partial[object]) -> None:
        """Begin to send a webhook. The caller may be a thread."""
        self._stage.world.loop.call_soon_threadsafe(self._begin, deliver, context=self._context.copy())

    def _begin(self, deliver: partial[object]) -> None:
        fault = self._draw(f"webhook {getattr(deliver.func, '__name__', '')}", _DELAYED, _REPEATED, _DOUBLED)
        if fault is None:
            delays_s = [0.0]
        elif fault.action == _DELAYED:
            delays_s = [fault.lasts_s]
        elif fault.action == _REPEATED:
            delays_s = [0.0, fault.lasts_s]
        else:
            delays_s = [0.0, 0.0]
        for delay_s in delays_s:
            self._spawn(self._deliver(deliver, delay_s))

    async def _deliver(self, deliver: partial[object], delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        for attempt in range(_WEBHOOK_ATTEMPTS):
            try:
                result: object = as_async(deliver.func)(*deliver.args, **deliver.keywords)
                if inspect.isawaitable(result):  # A lambda may return a plain value.
                    await result
            except Exception as error:  # noqa: BLE001 - judged here
                self._stage.exceptions.judge(error, "a webhook")
                await asyncio.sleep(backoff_s(attempt, first_s=0.5, longest_s=4.0))
            else:
                return


class _MockTransportFaults:
    """Runs `httpx.MockTransport` handlers as if they were remote, and drops or delays some responses."""

    def __init__(self, stage: Stage, httpx: ModuleType) -> None:
        self._stage = stage
        self._httpx = httpx

    def answer(
        self, here: Environment, original: Callable[..., object], transport: object, request: Request
    ) -> object:
        with _outside_execution():
            response = original(transport, request)
        self._draw(here, request, _LOST)
        return response

    async def answer_async(
        self,
        here: Environment,
        original: Callable[..., Awaitable[object]],
        transport: object,
        request: Request,
    ) -> object:
        with _outside_execution():
            response = await original(transport, request)
        await _wait_if(self._draw(here, request, _LOST, _LATE), _LATE)
        return response

    def _draw(self, here: Environment, request: Request, *actions: str) -> AimedFault | None:
        """Draw a fault for the response to `request`. Raises `httpx.ReadError` if the response is lost."""
        name = request.url.host
        site = _site(name, request.method, request.url.path)
        fault = None if here.hostname == OBSERVER else self._stage.injector.draw(name, site, actions)
        if fault and fault.action == _LOST:
            reset = os_error(errno.ECONNRESET)
            raise self._httpx.ReadError("the answer was lost", request=request) from reset
        return fault


@contextmanager
def _outside_execution() -> Generator[None]:
    """Run the block outside the caller's durable execution, whose journal would hide duplicate requests."""
    call = CURRENT.get(None)
    if call is None:
        yield
        return
    with CURRENT.set(replace(call, execution=None, work=None, key=None, metadata=None, deadline=None)):
        yield


def _site(host: str, method: str, path: str) -> str:
    """Name the fault site of an HTTP request. Path segments with digits, which are mostly ids, become `*`."""
    parts = ("*" if any(map(str.isdigit, part)) else part for part in path.split("/"))
    return f"{method} {host}{'/'.join(parts)}"


async def _wait_if(fault: AimedFault | None, action: str) -> None:
    if fault is not None and fault.action == action:
        await asyncio.sleep(fault.lasts_s)
