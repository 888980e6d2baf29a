"""The output of `coterie up`: a live table on a terminal, plain lines elsewhere, or JSON lines."""

import os
import re
import sys
from collections.abc import Sequence
from typing import Any

import click
lazy from rich import box
lazy from rich.live import Live
lazy from rich.spinner import Spinner
lazy from rich.table import Table
lazy from rich.text import Text

from .output import console, echo, json_line, on_terminal
from .supervisor import NodeProcess

_COLORS = {"ready": "green", "dead": "red", "given up": "red", "draining": "yellow"}


def _in_background() -> bool:
    """Return whether this is a shell's background job, where a live table would overwrite the prompt."""
    try:
        return os.tcgetpgrp(sys.stdout.fileno()) != os.getpgrp()
    except OSError:  # The output is not this process's controlling terminal, so no shell has job control.
        return False


class Board:
    """Displays what happens to the nodes. Its methods raise `OSError` once the output has no reader."""

    def __init__(self, title: str, children: Sequence[NodeProcess], *, as_json: bool) -> None:
        self._children = children
        self._as_json = as_json
        self._live: Live | None = None
        self._console_shown = as_json
        if as_json:
            return
        echo(title)
        if on_terminal() and not _in_background():
            self._live = Live(self._table(running=True), console=console(), refresh_per_second=8)
            self._live.start()

    def show(self, child: NodeProcess, event: str, **facts: Any) -> None:
        """Report that `event` happened to the node `child`."""
        if self._as_json:
            echo(json_line({"event": event.replace(" ", "_"), "node": child.name, "pid": child.pid, **facts}))
        elif self._live is not None:
            self._live.update(self._table(running=True))
        else:
            shown = ("http", "message", "hint", "reason") if event != "given up" else ()
            more = "  ".join(str(facts[key]) for key in shown if facts.get(key))
            more = "  ".join((more, *facts.get("addresses", {}).values()))
            echo(f"{child.name} (pid {child.pid}) {event}  {more}".rstrip())
        if facts.get("console") and not self._console_shown and all(each.url for each in self._children):
            self._console_shown = True
            self.tell("console", f"console: {facts.get('login') or facts['console']}")

    def note(self, child: NodeProcess, text: str) -> None:
        """Forward a line that the application printed on the node `child`."""
        # Do not prefix log lines: they already name their node, and JSON logs must stay valid JSON.
        named = re.match(rf'\S+Z {re.escape(child.name)} |{{"time":"', click.unstyle(text))
        prefix = "" if named else f"{child.name}: "
        if self._as_json:
            echo(json_line({"event": "output", "node": child.name, "pid": child.pid, "text": text}))
        elif self._live is not None:
            line = Text.assemble((prefix, "dim"))
            line.append(Text.from_ansi(text))
            self._live.console.print(line)
        else:
            echo(prefix + text)

    def tell(self, event: str, text: str, **facts: object) -> None:
        """Report an event that concerns no single node: as `text`, or as `event` and `facts` in JSON."""
        if self._as_json:
            echo(json_line({"event": event, **facts}))
        elif self._live is not None:
            self._live.console.print(text, markup=False, highlight=False, soft_wrap=True)
        else:
            echo(text)

    def close(self) -> None:
        """Stop the live table, leaving its final state on the screen."""
        if self._live is not None:
            self._live.update(self._table(running=False))
            self._live.stop()

    def _table(self, *, running: bool) -> Table:
        table = Table("node", "state", "HTTP", "pid", "starts", "", box=box.SIMPLE_HEAD, pad_edge=False)
        for child in self._children:
            state: Spinner | Text
            if child.state in {"starting", "draining"}:
                state = Spinner("dots", child.state, style="yellow")
            else:
                state = Text(child.state, style=_COLORS.get(child.state, ""))
            pid = str(child.pid) if child.running else ""
            table.add_row(child.name, state, child.url, pid, str(child.starts), Text(child.problem))
        if running:
            table.caption = "Ctrl-C drains the nodes. Press it twice to stop them now"
            table.caption_justify = "left"
        return table
