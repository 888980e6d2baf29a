"""Opens an app: the engines that its configuration names, and the blocks on top of them.

`Node.start` and `connect` import this module late, so that declaring an app loads no engines or blocks.
"""

from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import msgspec

from ..cluster.releases import OlderNodesOfClient
from ..concurrency.background import Background
from ..concurrency.synchronous import Presence
from ..errors import CoterieError
from ..kernel.command_line import CommandLine
from ..kernel.operations import Observer
from ..kernel.runtime import Block, Ports, Runtime
from ..kernel.settings.config import NodeConfig
from ..ports import Clock, Entropy
from ..ports.context import refuse_lost_context
from ..ports.engine import HasSequences
from ..ports.wire import NoWire
from ..storage.versions import require_codec
from ..system import SystemClock, SystemEntropy
from .blocks import blocks_of_process
from .default_engine import require_engine
from .engines import check_guarantees, open_checked_engines
from .extensions import Extensible, Network, OpenedEngines, OpenEngines
from .home import link_from_program
from .settings import configured
from .successor import refusing_once_moved


@asynccontextmanager
async def open_runtime(
    app: Extensible,
    config: NodeConfig,
    ports: Ports | None,
    blocks: Iterable[type[Block]],
    *,
    name: str,
    node: bool,
    serves: bool = False,
    observers: Iterable[Observer] = (),
    timeout_s: float | None = None,
    fail: Callable[[CoterieError], None] = lambda _error: None,
) -> AsyncGenerator[Runtime]:
    """Open the engines and blocks of `app` so that its handles work, and close them on exit.

    A process that `serves` answers HTTP, even if it is not a `node`. Given `ports` stay open. Raises
    `InvalidConfiguration`, `Unsupported`, `CorruptData` or `Unavailable`, each of which says what to do.
    """
    if Presence.barred is not None:
        raise Presence.barred()
    refuse_lost_context()
    framework = app._presence.framework
    if ports is None:
        framework.check_engine()
    if node:
        framework.discover()
    else:
        framework.before_connect()
    config = configured(app, config)
    if ports is None:
        require_engine(app, config)
        link_from_program(app, config)
    is_real_client = ports is None and not node
    async with AsyncExitStack() as stack:
        with app.state(CommandLine).rewriting_hints():
            ports = await _open_ports(app, config, ports, stack, node=node)
        for engine in ports.engines:
            if isinstance(engine, HasSequences):
                engine.on_refusal = fail
        blocks = tuple(blocks_of_process(app, config, ports, blocks, node=node, serves=node or serves))
        check_guarantees(app, ports.store, blocks)
        runtime = Runtime(
            app,
            config,
            ports,
            blocks,
            name=name,
            node=node,
            serves=serves,
            observers=observers,
            timeout_s=timeout_s,
            fail=fail,
        )
        stack.push_async_callback(runtime.close)
        with app.state(CommandLine).rewriting_hints():
            await runtime.open()
        if is_real_client:
            await _follow_older_nodes(runtime, stack)
            await stack.enter_async_context(refusing_once_moved(runtime))
        yield runtime


async def _follow_older_nodes(runtime: Runtime, stack: AsyncExitStack) -> None:
    older_nodes = OlderNodesOfClient(runtime)
    await older_nodes.look()
    background = Background(runtime.ports.entropy.random)
    background.run("following the upgrade of the nodes", older_nodes.follow)
    stack.push_async_callback(background.stop)


async def _open_ports(
    app: Extensible, config: NodeConfig, given: Ports | None, stack: AsyncExitStack, *, node: bool
) -> Ports:
    if given is None:
        clock: Clock = SystemClock()
        entropy: Entropy = SystemEntropy()
        wire, credentials = _open_network(app, config, clock, entropy)
        stack.push_async_callback(wire.close)
        build = partial(Ports, clock=clock, entropy=entropy, wire=wire, credentials=credentials)
    else:
        clock = given.clock
        entropy = given.entropy
        build = partial(msgspec.structs.replace, given)

    async def connect(stack: AsyncExitStack) -> OpenedEngines:
        if given is not None:
            return OpenedEngines(given.store, given.log, given.engines)
        opened = await open_checked_engines(app.name, config, stack, clock=clock, entropy=entropy)
        await require_codec(opened.store, app.name, has_codec=app._payload_hook.is_active)
        return opened

    opening: OpenEngines = connect
    for extension in app._extensions if node else ():
        opening = extension.opening(app, config, entropy, opening)
    engines = await opening(stack)
    return build(**engines._asdict())


def _open_network(app: Extensible, config: NodeConfig, clock: Clock, entropy: Entropy) -> Network:
    for extension in app._extensions:
        network = extension.network(app, config, clock, entropy)
        if network is not None:
            return network
    return Network(NoWire())
