"""Logs one structured line for each operator action and each denial, to the logger `coterie.audit`."""

import asyncio
import contextvars
import itertools
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from ..errors import CoterieError, Outcome
from .metrics import Counter as MetricCounter
from .repeats import LogRateLimiter

AUDIT_LOGGER = logging.getLogger("coterie.audit")
_ACTIONS_A_MINUTE = 1000
_DENIALS_A_MINUTE = 100
_REPORT_S = 60.0
_MAX_FIELD = 2000


def log_line(
    logger: logging.Logger, who: str, action: str, target: str, outcome: str, *, reason: str = ""
) -> None:
    """Log a line without a rate limit. The caller must leave secrets and stored values out."""
    given = {"who": who, "action": action, "target": target, "outcome": outcome, "reason": reason}
    fields = {name: text[:_MAX_FIELD] for name, text in given.items() if text or name != "reason"}
    logger.info("%(who)s: %(action)s %(target)r: %(outcome)s", fields, extra=fields)


def outcome_of(error: BaseException | None) -> str:
    """Return the audit outcome of an action that ended with `error`.

    The error's message is not used, because it could contain a stored value.
    """
    if error is None:
        return "ok"
    if isinstance(error, CoterieError):
        return "unknown" if error.outcome is Outcome.UNKNOWN else "failed"
    is_interrupted = isinstance(error, (asyncio.CancelledError, KeyboardInterrupt, BrokenPipeError))
    return "unknown" if is_interrupted else "failed"


class AuditLogger:
    """Writes a node's audit lines with a rate limit, and logs how many lines it has dropped.

    Actions and denials have separate limits, so that an attacker cannot hide an action in a flood of denials.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._action_lines = LogRateLimiter(_ACTIONS_A_MINUTE)
        self._denial_lines = LogRateLimiter(_DENIALS_A_MINUTE)
        self._numbers = itertools.count()
        self._dropped = Counter[str]()
        self.denials: MetricCounter = MetricCounter(
            "coterie_denials_total", "Denied operations and credentials.", ("action",)
        )
        self._timer: asyncio.TimerHandle | None = None

    def action(self, who: str, action: str, target: str, outcome: str = "ok", reason: str = "") -> None:
        """Log an operator's action, even if it repeats an earlier one."""
        if self._action_lines.admit(next(self._numbers), self._monotonic()):
            log_line(AUDIT_LOGGER, who, action, target, outcome, reason=reason)
        else:
            self._drop("actions")

    def denial(self, who: str, action: str, target: str, reason: str) -> None:
        """Log a denial. Identical denials within a minute are only counted."""
        self.denials.add((action,))
        if self._denial_lines.admit((who, action, target, reason), self._monotonic()):
            log_line(AUDIT_LOGGER, who, action, target, "denied", reason=reason)
        else:
            self._drop("denials")

    def flush(self) -> None:
        """Log how many lines were dropped since the last report."""
        if self._timer is not None:
            self._timer.cancel()
        dropped = self._dropped
        self._dropped = Counter[str]()
        self._timer = None
        for kind, count in dropped.items():
            fields = {"kind": kind, "dropped": count}
            AUDIT_LOGGER.warning(
                "the audit log's rate limit dropped %(dropped)d lines of the kind %(kind)s",
                fields,
                extra=fields,
            )

    def _drop(self, kind: str) -> None:
        self._dropped[kind] += 1
        if self._timer is None:
            with suppress(RuntimeError):  # On a thread without a loop, the count waits for the next report.
                loop = asyncio.get_running_loop()
                # The report must not carry the request id and the principal of the first dropped line.
                self._timer = loop.call_later(_REPORT_S, self.flush, context=contextvars.Context())
