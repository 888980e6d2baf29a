"""How busy other nodes are, by the latest report of each. No I/O."""

from __future__ import annotations

from .messages import LoadReport

__all__ = ["LoadTable"]

_MAX_FRESH = 64
"""How many reports a node keeps to pass them on."""


class LoadTable:
    """The newest report of each node. Each is passed on once, the newest ones first."""

    def __init__(self, me: str, most: int) -> None:
        self.mine: LoadReport = LoadReport(me, 0, 0)
        self.load: int = 0
        """The load of this node, which the messages of the next period will carry."""
        self._most = most
        self._reports: dict[str, LoadReport] = {}
        self._fresh: dict[str, LoadReport] = {}

    def get(self, id_: str) -> int | None:
        """Return the last known load of a node, or None."""
        report = self._reports.get(id_)
        return None if report is None else report.load

    def begin_period(self) -> None:
        """Make `load` the report of this node."""
        self.mine = LoadReport(self.mine.id, self.mine.count + 1, self.load)

    def update(self, report: LoadReport) -> None:
        """Keep the report of another node, unless a newer one is known."""
        if report.id == self.mine.id:
            return
        before = self._reports.get(report.id)
        if before is None or before.count < report.count:
            self._reports[report.id] = report
            self._fresh.pop(report.id, None)
            self._fresh[report.id] = report
            if len(self._fresh) > _MAX_FRESH:
                del self._fresh[next(iter(self._fresh))]

    def drop(self, id_: str) -> None:
        """Forget a node."""
        self._reports.pop(id_, None)
        self._fresh.pop(id_, None)

    def take(self) -> tuple[LoadReport, ...]:
        """Return the reports for the next message: that of this node, and the newest ones of others."""
        fresh = self._fresh
        return (self.mine, *(fresh.popitem()[1] for _ in range(min(self._most, len(fresh)))))
