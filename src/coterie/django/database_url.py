"""Converts Django's settings for a PostgreSQL database into an engine URL."""

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, urlencode

from coterie._core.system.libpq import pair_hosts

_NOT_FOR_LIBPQ = {
    "autocommit",
    "connection_factory",
    "context",
    "cursor_factory",
    "isolation_level",
    "pool",
    "prepare_threshold",
    "row_factory",
    "server_side_binding",
}
"""The options that only Django or psycopg understand."""


def database_url(settings: Mapping[str, Any]) -> str:
    """Return the URL for an entry of `DATABASES`. Empty values are left to the `PG*` variables."""
    options = _connection_options(settings)
    login = quote(options.pop("user", ""), safe="")
    if "password" in options:
        login += ":" + quote(options.pop("password"), safe="")
    if login:
        login += "@"
    hosts = _take_hosts(options)
    url = f"postgresql://{login}{hosts}"
    if "dbname" in options:
        url += "/" + quote(options.pop("dbname"), safe="")
    if options:
        url += "?" + urlencode(options, quote_via=quote)
    return url


def _connection_options(settings: Mapping[str, Any]) -> dict[str, str]:
    """Merge the settings and their `OPTIONS`, with the same precedence as Django."""
    given = {"dbname": settings["NAME"], **settings["OPTIONS"]}
    for name in ("USER", "PASSWORD", "HOST", "PORT"):
        if settings[name]:
            given[name.lower()] = settings[name]
    given["role"] = given.pop("assume_role", None)
    options = {}
    for name, value in given.items():
        if name not in _NOT_FOR_LIBPQ and value is not None and str(value):
            options[name] = str(value)
    return options


def _take_hosts(options: dict[str, str]) -> str:
    """Remove `host` and `port` from `options`, and return them as the hosts of a URL."""
    pairs = pair_hosts(options.get("host", ""), options.get("port", ""))
    if "host" not in options or pairs is None:
        return ""  # The engine also accepts both as options, and reports a mismatch.
    del options["host"]
    options.pop("port", None)
    addresses = []
    for host, port in pairs:
        address = quote(host, safe="")  # This also covers socket directories and IPv6 addresses.
        if port:
            address += f":{port}"
        addresses.append(address)
    return ",".join(addresses)
