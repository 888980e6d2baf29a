"""`coterie lab cap`: watch a promise being kept."""

from __future__ import annotations

import asyncio
import logging
import os
import select
import shlex
import signal
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import click
from rich.console import Console, RenderableType
from rich.console import Group as Lines
from rich.live import Live
from rich.spinner import Spinner
from rich.text import Text

from ...errors import CoterieError, Outcome
from ...gateway.admin.demo import DemoCheck, Scene
from ..options import Command, as_json, epilog, run_async
from ..output import echo, print_json, prints_unicode
from .cap import Cap
from .cluster import FAR, NODES, DemoCluster
from .node import TARGET
from .screen import picture, scene_text

__all__ = ["cap"]

_CHECK_S, _SCENE_S = 1.2, 3.0


@click.command(
    "cap",
    cls=Command,
    epilog=epilog(
        "coterie lab cap",
        "coterie lab cap --step    # time to look at the console, or to try `coterie maps copies`",
        "coterie lab cap --json | jq -c 'select(.event == \"check\")'",
    ),
)
@click.option("--step", is_flag=True, help="Wait for Enter after each scene.")
@click.option("--fast", is_flag=True, help="Leave no time to read. This is the default without a terminal.")
@as_json
def cap(step: bool, fast: bool, json_: bool) -> None:
    """Cut one of three nodes off, and see what strong, eventual and causal maps do.

    The nodes are processes, and the cut stops their TCP connections. Every value shown was read from a node
    over HTTP. The demo checks each answer, and exits with 1 if a promise is broken.
    """
    logging.getLogger("coterie").setLevel(logging.ERROR)  # The database would warn of the cut.
    try:
        checks = run_async(_Show(step=step, fast=fast, as_json=json_).run())
    except asyncio.CancelledError:
        raise click.Abort from None
    if failed := [each for each in checks if not each.ok]:
        raise CoterieError(
            f"the check {failed[0].what!r} failed on {failed[0].node}: {failed[0].observed}",
            hint="unless you changed the maps or killed a node, please report this with the output of --json",
            outcome=Outcome.NOT_APPLIED,
        )
    if json_:
        print_json({"event": "passed", "checks": len(checks)})
    else:
        echo(click.style(f"All {len(checks)} checks passed.", fg="green", bold=True) + " The program is:")
        echo(str(Path(__file__).with_name("shop.py")))


class _Show:
    """A live picture on a terminal, lines elsewhere, or JSON lines."""

    def __init__(self, *, step: bool, fast: bool, as_json: bool) -> None:
        self._step, self._as_json = step, as_json
        self._cluster = DemoCluster()
        self._cap = Cap(self._cluster, self._tell, self._pause)
        self._progress = self._cap.progress
        self._footer: list[str] = []
        self._spinner = Spinner("dots", "Starting three nodes")
        self._live: Live | None = None
        if sys.stdout.isatty() and prints_unicode() and not as_json:
            self._live = Live(
                console=Console(highlight=False), get_renderable=self._draw, refresh_per_second=10
            )
        self._paced = self._live is not None and not fast

    async def run(self) -> list[DemoCheck]:
        """Play the demo, and return its checks. A signal cancels it."""
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - it runs this
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, lambda: task.cancelling() or task.cancel())
        with self._live or nullcontext(), _no_echo() if self._live else nullcontext():
            async with self._cluster.running():
                self._introduce()
                try:
                    await self._cap.play()
                finally:
                    self._footer, self._progress.waiting = [], False
        return [each for scene in self._progress.checks for each in scene]

    def _introduce(self) -> None:
        nodes, data = self._cluster.children, self._cluster.data
        self._footer = [f"Console of {n}  {nodes[n].url}/console/#demo" for n in (NODES[0], FAR)]
        self._footer.append(f"In another shell   coterie maps copies {TARGET} --data {shlex.quote(data)}")
        if self._as_json:
            facts = {name: {"http": child.url, "pid": child.pid} for name, child in nodes.items()}
            print_json({"event": "ready", "nodes": facts, "target": TARGET, "data": data})
        elif self._live is None:
            echo("\n".join(self._footer) + "\n")

    def _tell(self, event: Scene | DemoCheck) -> None:
        if isinstance(event, DemoCheck):
            line = f"  {'ok' if event.ok else 'FAILED':4}{event.node:>7}: {event.what:41}{event.observed}"
        else:
            line, finished = event.title, len(self._progress.checks) - 2
            if self._live is not None and finished >= 0:
                self._live.console.print(scene_text(self._progress, finished))
        if self._as_json:
            print_json(event)
        elif self._live is None:
            echo(line)

    async def _pause(self, scene_ended: bool) -> None:
        if scene_ended and self._as_json:
            print_json({"event": "values", "cut": bool(self._progress.cut_off), **self._progress.values})
        elif scene_ended and self._live is None:
            echo("Press Enter to continue." * self._step)
        if scene_ended and self._step:
            self._progress.waiting = True
            await _enter()
            self._progress.waiting = False
        elif self._paced:
            await asyncio.sleep(_SCENE_S if scene_ended else _CHECK_S)

    def _draw(self) -> RenderableType:
        if not (checks := self._progress.checks):
            return self._spinner
        room = [""] * (5 - len(checks[-1]))  # The picture stays in place while checks are added.
        prompt = [Text("Press Enter to continue.", "bold cyan")] if self._progress.waiting else []
        return Lines(
            scene_text(self._progress, len(checks) - 1),
            *room,
            picture(self._progress),
            *(Text(line, "dim") for line in self._footer),
            *prompt,
        )


async def _enter() -> None:
    """Wait for a line on standard input, or for its end."""
    while True:
        if not select.select([0], [], [], 0)[0]:
            await asyncio.sleep(0.05)
        elif os.read(0, 1) in {b"\n", b""}:
            return


@contextmanager
def _no_echo() -> Iterator[None]:
    """Keep typed keys from moving the cursor of the live picture."""
    before = termios.tcgetattr(1)
    termios.tcsetattr(1, termios.TCSANOW, [*before[:3], before[3] & ~termios.ECHO, *before[4:]])
    try:
        yield
    finally:
        with suppress(termios.error):  # The terminal may be gone.
            termios.tcsetattr(1, termios.TCSANOW, before)
