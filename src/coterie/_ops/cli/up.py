"""`coterie up`: runs and supervises several nodes of an app on this machine."""

import asyncio
import dataclasses
import signal
import sys
from contextlib import nullcontext, suppress
from itertools import cycle
from typing import Annotated, Any

from msgspec import Meta

from coterie._core.concurrency.loops import run_async
from coterie._core.errors import InvalidConfiguration, Outcome, Unavailable
from coterie._core.kernel.settings.addresses import parse_advertise
from coterie._core.kernel.settings.config import OPTIONS, app_variable, options_of
from coterie._core.node import App, NodeConfig
from coterie._core.node.default_engine import require_engine
from coterie._core.node.engines import check_guarantees, open_engine
from coterie._core.node.settings import all_options
from coterie._core.ports import SharingScope, mask_url
from coterie._core.ports.addresses import join_address, split_address
from coterie._core.system import SystemClock, SystemEntropy

from ..admin.text import counted
from . import generator
from .board import Board
from .generator import Terminal
from .options import as_json, load, node_options, note_exposed
from .output import on_terminal
from .sources import Sources
from .supervisor import NodeProcess, ProcessSupervisor, node_arguments


@generator.command("up", (node_options, as_json))
def command(
    terminal: Terminal,
    target: str,
    *,
    nodes: Annotated[int, Meta(ge=1, le=64)] = 3,
    restart: bool = True,
    reload: bool = False,
    zones: str = "",
    console: bool = False,
    **options: Any,
) -> None:
    """Run several nodes of the app TARGET on this machine until Ctrl-C.

    Each node is a separate process: kill one and see what happens. The nodes use consecutive ports, starting
    from the ports of --http and --listen. They stop when this command exits, however it exits.

    Options:
        --nodes: The number of nodes.
        --restart: Restart a node that has died.
        --reload: Restart the nodes whenever a Python file of the program changes. For development.
        --zones A,B,C: Spread the nodes over these zones.
        --console: Serve the console, and print a link that logs a browser in. The default in a terminal.

    Examples:
        coterie up examples/shop.py --nodes 3                     # http://127.0.0.1:8400, :8401, :8402
        coterie up shop.py --nodes 1 --reload                     # while you work on it
        coterie up shop:app --nodes 2 --http 127.0.0.1:0          # any free ports
        coterie up examples/shop.py --zones a,b,c                 # one node in each zone
        coterie up shop:app --json | jq -c 'select(.event == "ready")'
    """
    sources = Sources(target) if reload else None
    with nullcontext() if sources is None else sources.waiting_out_errors(terminal):
        app, config, settings = load(target, options)
    note_exposed(settings)
    if config.log_format == "text" and on_terminal() and not terminal.json:
        options["log_format"] = "color"  # The nodes write to pipes, so they cannot detect the terminal.
    configs = [node_config(app.name, config, index) for index in range(nodes)]
    if zones:
        configs = [
            dataclasses.replace(each, zone=zone) for each, zone in zip(configs, cycle(zones.split(",")))
        ]
    flags = ["--console"] if console or sys.stdout.isatty() else []

    # Pass the settings in the environment, where other users of the machine cannot see the secrets.
    known = all_options(app._extensions)
    environment = {
        known[name].environment: str(value) for name, value in options.items() if value is not None
    }
    if options.get("engine"):  # Otherwise the app's own engine would override it.
        environment[app_variable(app.name, "engine")] = config.engine
    children = [
        NodeProcess(
            name=each.name,
            arguments=node_arguments(target, each.name, each.http, each.listen, *flags),
            environment=environment | _own_environment(each, index),
        )
        for index, each in enumerate(configs)
    ]
    up = Up(app, config, children, restart=restart, as_json=terminal.json, sources=sources)
    lost = run_async(up.run())
    if lost:
        raise Unavailable(
            f"{len(lost)} of {nodes} nodes exited unexpectedly: {', '.join(child.name for child in lost)}",
            hint=f"run one alone to see more: coterie run {target if reload else 'TARGET'}",
            outcome=Outcome.NOT_APPLIED,
        )


def _own_environment(config: NodeConfig, index: int) -> dict[str, str]:
    """Return environment variables for the per-node settings that are not on the node's command line."""
    own = {OPTIONS[name].environment: getattr(config, name) for name in ("advertise", "zone")}
    for part in config.extensions:
        for option in options_of(type(part)).values():
            if option.per_node:
                own[option.environment] = _address(getattr(part, option.name), index)
    return own


def node_config(app: str, config: NodeConfig, index: int) -> NodeConfig:
    """Return the configuration of the node at `index`, with its own name and addresses.

    Raises `InvalidConfiguration` if a port number would be out of range.
    """
    has_port = config.advertise and parse_advertise(config.advertise)[1]
    return dataclasses.replace(
        config,
        name=f"{(config.name or app)[:61]}-{index + 1}",
        http=_address(config.http, index),
        listen=_address(config.listen, index),
        advertise=_address(config.advertise, index) if has_port else config.advertise,
    )


def _address(address: str, index: int) -> str:
    if address == "off" or address.startswith("memory:") or index == 0:
        return address
    if address.startswith("unix:"):
        return f"{address}-{index + 1}"
    host, port = split_address(address)
    return join_address(host, port + index) if port else address


class Up:
    """One invocation of `coterie up`, which starts and supervises the nodes."""

    def __init__(
        self,
        app: App,
        config: NodeConfig,
        children: list[NodeProcess],
        *,
        restart: bool,
        as_json: bool,
        sources: Sources | None = None,
    ) -> None:
        self._sources = sources
        self._app = app
        self._config = config
        self._children = children
        self._restart = restart
        self._as_json = as_json

    async def run(self) -> list[NodeProcess]:
        """Run until told to stop; return the nodes that did not stay up."""
        children = self._children
        config = self._config
        require_engine(self._app, config)
        url = config.store or config.engine_url(self._app.name)
        with suppress(Unavailable):  # The nodes wait for the engine, and say so.
            await _check_engine(self._app, url, len(children), config.data_loss)
        title = f"{counted(len(children), 'node')} of {self._app.name} on {mask_url(url)}"
        if self._sources is not None:
            title += f"\nthey restart when a Python file in {self._sources.folder} changes"
        board = Board(title, children, as_json=self._as_json)
        try:
            supervisor = ProcessSupervisor(
                children,
                restart=self._restart,
                show=board.show,
                note=board.note,
                drain_s=config.drain_s,
                reloads=self._sources is not None,
            )
            loop = asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                loop.add_signal_handler(number, supervisor.stop)
            return await self._supervise(supervisor, board)
        finally:
            board.close()

    async def _supervise(self, supervisor: ProcessSupervisor, board: Board) -> list[NodeProcess]:
        def tell(event: str, text: str, **facts: object) -> None:
            # The output has no reader. The supervisor will notice when a node next reports something.
            with suppress(OSError):
                board.tell(event, text, **facts)

        async def keep_reloading(sources: Sources) -> None:
            while True:
                await asyncio.sleep(sources.pause_s)
                if files := await asyncio.to_thread(sources.changed):
                    tell("reloading", f"{files[0]} has changed: restarting", files=files)
                    supervisor.reload()

        reloading = [] if self._sources is None else [asyncio.create_task(keep_reloading(self._sources))]
        try:
            return await supervisor.run()
        finally:
            for task in reloading:
                task.cancel()
            await asyncio.gather(*reloading, return_exceptions=True)


async def _check_engine(app: App, url: str, nodes: int, data_loss: str) -> None:
    """Open the engine up front, so that a problem with it is reported once instead of by every node."""
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy(), data_loss=data_loss)
    try:
        store = engine.store
        if nodes > 1 and store is not None and store.guarantees.scope < SharingScope.MACHINE:
            raise InvalidConfiguration(
                f"the engine {engine.name!r} exists only within one process, so {nodes} nodes cannot share "
                "it",
                hint="leave --engine out for SQLite, or use --nodes 1",
            )
        if store is not None:
            check_guarantees(app, store)
    finally:
        await engine.close()
