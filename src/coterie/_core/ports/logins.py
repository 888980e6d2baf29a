"""Credentials that change while a process runs, such as a rotated password or an IAM token.

Engines are named by plain URLs throughout Coterie. So the code that has derived a URL from a changing source
registers that source here, and the engine asks it before each new connection.
"""

from collections.abc import Callable, Mapping
from urllib.parse import parse_qsl, unquote, urlsplit

LoginSource = Callable[[], Mapping[str, str]]
"""A blocking function that returns the current `user` and `password`. It omits those that it lacks."""

LOGIN_SOURCES: dict[str, LoginSource] = {}
"""The sources by engine URL."""


def login_in(parameters: Mapping[str, object]) -> dict[str, str]:
    """Return only the credentials. A changed host or database must not move a running node elsewhere."""
    return {name: str(parameters[name]) for name in ("user", "password") if parameters.get(name)}


def login_of_url(url: str) -> dict[str, str]:
    """Return the credentials in a URL, which may be before its host or among its options."""
    parts = urlsplit(url)
    before_host = {"user": unquote(parts.username or ""), "password": unquote(parts.password or "")}
    return login_in(dict(parse_qsl(parts.query))) | login_in(before_host)
