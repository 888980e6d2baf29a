"""The settings `logs_url` and `trace_url`, which link a run to the platforms that store logs and traces."""

import re
from datetime import UTC, datetime
from urllib.parse import quote

from ..errors import InvalidConfiguration

_PLACEHOLDER = re.compile(r"\{(\w+)\}")
"""Other braces are left as they are, because some platforms have JSON in their URLs."""
_ORIGIN = re.compile(r"https?://[^/?#@{}\\]+([/?#]|$)")
_MINUTE_S = 60


def check_logs_url(template: str) -> None:
    """Raise `InvalidConfiguration` unless `template` is a valid `logs_url`."""
    example = "https://logs.example.org/search?q={run}&from={since}&to={until}"
    _check_template("logs_url", template, ("run", "since", "until"), example)


def check_trace_url(template: str) -> None:
    """Raise `InvalidConfiguration` unless `template` is a valid `trace_url`."""
    _check_template("trace_url", template, ("trace",), "https://jaeger.example.org/trace/{trace}")


def _check_template(setting: str, template: str, placeholders: tuple[str, ...], example: str) -> None:
    """The first of the placeholders is required."""
    if not _ORIGIN.match(template):
        raise InvalidConfiguration(
            f"{setting} must begin with http:// or https:// and a host, without a user or a password",
            hint=f"for instance {example}",
        )
    if " " in template or not template.isprintable():
        raise InvalidConfiguration(
            f"{setting} must not contain spaces or control characters", hint="write a space as %20"
        )
    names = _PLACEHOLDER.findall(template)
    for name in names:
        if name not in placeholders:
            known = ", ".join(f"{{{each}}}" for each in placeholders)
            raise InvalidConfiguration(
                f"{setting} has an unknown placeholder {{{name}}}", hint=f"choose from: {known}"
            )
    if placeholders[0] not in names:
        raise InvalidConfiguration(
            f"{setting} must contain the placeholder {{{placeholders[0]}}}", hint=f"for instance {example}"
        )


def link_to_trace(template: str, trace_id: str) -> str:
    """Fill in `template`."""
    return template.replace("{trace}", trace_id)


def link_to_logs(template: str, run: str, since: float, until: float) -> str:
    """Fill in `template`. The period is widened by a minute or two, because the clocks of machines differ."""
    values = {"run": run, "since": _minute(since - _MINUTE_S), "until": _minute(until + 2 * _MINUTE_S)}
    for name, value in values.items():
        template = template.replace(f"{{{name}}}", quote(value, safe=""))
    return template


def _minute(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:00Z")
