"""Tracks how busy other nodes are, from the latest load report of each. No I/O."""

from .messages import LoadReport

_MAX_FRESH = 64
"""The maximum number of load reports that wait to be gossiped to other nodes. The oldest are dropped."""


class LoadTable:
    """The newest load report of each node. Each report is passed on once, newest first."""

    def __init__(self, me: str, max_reports: int) -> None:
        self.mine: LoadReport = LoadReport(me, 0, 0)
        self.load: int = 0
        """The load of this node, which the messages of the next period will carry."""
        self._max_reports = max_reports
        self._reports: dict[str, LoadReport] = {}
        self._fresh: dict[str, LoadReport] = {}

    def get(self, id_: str) -> int | None:
        """Return the last known load of a node, or None."""
        report = self._reports.get(id_)
        return None if report is None else report.load

    def begin_period(self) -> None:
        """Create this node's next report from `load`."""
        self.mine = LoadReport(self.mine.id, self.mine.count + 1, self.load)

    def update(self, report: LoadReport) -> None:
        """Store another node's report, unless a newer report is already known."""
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
        """Discard a node's reports."""
        self._reports.pop(id_, None)
        self._fresh.pop(id_, None)

    def take(self) -> tuple[LoadReport, ...]:
        """Return the reports for the next message: this node's own, and the newest from other nodes."""
        fresh = self._fresh
        return (self.mine, *(fresh.popitem()[1] for _ in range(min(self._max_reports, len(fresh)))))
