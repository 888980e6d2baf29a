"""The progress of `coterie lab cap`. The demo keeps it in a file, so consoles on both sides can read it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from ...kernel import Runtime
from .registry import query

__all__ = ["DemoCheck", "DemoProgress", "DemoReply", "Scene", "demo_progress", "progress_file"]


class DemoReply(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node answered over HTTP: a value, or the code of an error."""

    value: Any = None
    error: str = ""


class Scene(msgspec.Struct, frozen=True, tag_field="event", tag="scene"):
    """A part of the demo. `map` is the one to look at."""

    title: str
    explanation: str
    map: str = ""


class DemoCheck(msgspec.Struct, frozen=True, tag_field="event", tag="check"):
    """What was tried on `node`, what was `observed`, and whether that keeps the promise."""

    node: str
    what: str
    observed: str
    ok: bool


class DemoProgress(msgspec.Struct):
    """What the terminal and the console show."""

    nodes: tuple[str, ...]
    maps: dict[str, str]
    """The consistency of each map."""
    values: dict[str, dict[str, DemoReply]]
    """The latest answer to a read, by map and node."""
    scenes: list[Scene]
    checks: list[list[DemoCheck]]
    """One list for each scene that has begun."""
    cut_off: str = ""
    """The node that the partition isolates, while it lasts."""
    waiting: bool = False
    """Whether the demo waits for Enter."""


def progress_file(data: str) -> Path:
    """Return where the demo keeps its progress in the nodes' data directory."""
    return Path(data, "cap.demo")


@query("lab cap")
async def demo_progress(runtime: Runtime) -> DemoProgress | None:
    """Return the progress of the demo that started this node, or None if there is none."""
    try:
        return msgspec.json.decode(progress_file(runtime.config.data).read_bytes(), type=DemoProgress)
    except (OSError, msgspec.DecodeError):
        return None
