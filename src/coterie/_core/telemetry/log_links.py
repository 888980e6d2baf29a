"""The setting `logs_url`, which links a run to its lines on the platform that stores the logs."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from urllib.parse import quote

from ..errors import InvalidConfiguration

__all__ = ["check_logs_url", "link_to_logs"]

_PLACEHOLDER = re.compile(r"\{(\w+)\}")
"""Other braces are left as they are, because some platforms have JSON in their URLs."""
_ORIGIN = re.compile(r"https?://[^/?#@{}\\]+([/?#]|$)")
_EXAMPLE = "for instance https://logs.example.org/search?q={run}&from={since}&to={until}"
_MINUTE_S = 60


def check_logs_url(template: str) -> None:
    """Raise `InvalidConfiguration` unless `template` is a valid `logs_url`."""
    if not _ORIGIN.match(template):
        raise InvalidConfiguration(
            "logs_url must begin with http:// or https:// and a host, without a user or a password",
            hint=_EXAMPLE,
        )
    if " " in template or not template.isprintable():
        raise InvalidConfiguration(
            "logs_url must not contain spaces or control characters", hint="write a space as %20"
        )
    names = _PLACEHOLDER.findall(template)
    for name in names:
        if name not in {"run", "since", "until"}:
            raise InvalidConfiguration(
                f"logs_url has an unknown placeholder {{{name}}}", hint="there are: {run}, {since}, {until}"
            )
    if "run" not in names:
        raise InvalidConfiguration("logs_url must contain the placeholder {run}", hint=_EXAMPLE)


def link_to_logs(template: str, run: str, since: float, until: float) -> str:
    """Fill in `template`. The period is widened by a minute or two, because the clocks of machines differ."""
    values = {"run": run, "since": _minute(since - _MINUTE_S), "until": _minute(until + 2 * _MINUTE_S)}
    for name, value in values.items():
        template = template.replace(f"{{{name}}}", quote(value, safe=""))
    return template


def _minute(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:00Z")
