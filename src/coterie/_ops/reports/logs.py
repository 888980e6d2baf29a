"""The block that reports a node's recent errors and changes its log levels at run time."""

import asyncio
import logging
from collections.abc import Iterable

import msgspec

from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.kernel.settings.config import NodeConfig, Settings, options_of
from coterie._core.telemetry import Family, counter
from coterie._core.telemetry.log_output import LogHandler
from coterie._core.telemetry.logs import ErrorGroup, ErrorGroups, add_context, conceal, parse_levels

_log = logging.getLogger("coterie.logs")
_configured: dict[str, int] = {}
"""The original levels of overridden loggers. Global, because nodes in one process share their loggers."""


class LevelChange(msgspec.Struct, frozen=True):
    """A log level override for the next `for_s` seconds.

    It replaces any earlier override. If `levels` is empty, it only cancels the earlier override.
    """

    levels: str
    for_s: float


class NodeLevels(msgspec.Struct, frozen=True):
    """The log levels of one node."""

    node: str
    levels: str
    until: float | None
    """When the configured levels are restored, in Unix time. None if they are already in effect."""


class NodeErrors(msgspec.Struct, frozen=True):
    """A node's error groups, and the number of groups that it has evicted to make room."""

    groups: list[ErrorGroup]
    dropped: int


ERRORS = NodeRequest[float, NodeErrors]("errors")
LEVELS = NodeRequest[None, NodeLevels]("log_levels")
SET_LEVELS = NodeRequest[LevelChange, NodeLevels]("set_log_levels")


class LogBlock(Block):
    """Serves the commands `coterie logs errors` and `coterie logs level`."""

    name = "logs"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._groups = runtime.bindings[ErrorGroups] = ErrorGroups(runtime.name, runtime.ports.clock.time)
        self._timer: asyncio.TimerHandle | None = None
        self._until: float | None = None
        add_context()
        parts: tuple[NodeConfig | Settings, ...] = (runtime.config, *runtime.config.extensions)
        for settings in parts:
            for name, option in options_of(type(settings)).items():
                if option.secret:
                    conceal(*getattr(settings, name).splitlines())
        ERRORS.answer(runtime, self._errors)
        SET_LEVELS.answer(runtime, self._change)
        LEVELS.answer(runtime, lambda _: self._levels())

    def _errors(self, since_s: float) -> NodeErrors:
        return NodeErrors(self._groups.since(self.runtime.ports.clock.time() - since_s), self._groups.dropped)

    def _change(self, change: LevelChange) -> NodeLevels:
        levels = parse_levels(change.levels)
        self._restore()
        if levels:
            _log.warning("the log level is %s for the next %g s", change.levels, change.for_s)
            self._timer = asyncio.get_running_loop().call_later(change.for_s, self._restore)
            self._until = self.runtime.ports.clock.time() + change.for_s
        for name, level in levels.items():
            logger = logging.getLogger(name)
            _configured.setdefault(name, logger.level)
            logger.setLevel(level)
        return self._levels()

    def _restore(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = self._until = None
            while _configured:
                name, level = _configured.popitem()
                logging.getLogger(name).setLevel(level)

    def _levels(self) -> NodeLevels:
        names = sorted({"", *parse_levels(self.runtime.config.log_level), *_configured})
        levels = (f"{name}={logging.getLevelName(logging.getLogger(name).level).lower()}" for name in names)
        return NodeLevels(self.runtime.name, ",".join(levels).removeprefix("="), self._until)

    async def close(self) -> None:
        self._restore()

    def collect(self) -> Iterable[Family]:
        yield counter("coterie_log_errors_total", "Errors that were logged.", self._groups.total)
        yield counter(
            "coterie_log_dropped_total",
            "Log lines that were dropped because the output was too slow.",
            LogHandler.dropped,
        )
