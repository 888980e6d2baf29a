"""Parsing of engine URLs and their query options."""

import re
from collections.abc import Collection, Mapping
from typing import Any
from urllib.parse import SplitResult, parse_qsl, urlsplit

from ...errors import InvalidConfiguration
from ...ranges import check_known, field_rules


def split_url(url: str) -> SplitResult:
    """Split an engine URL into its parts.

    Raises `InvalidConfiguration` if the user name or password contains unescaped delimiters. The error does
    not quote the URL, because any part of it could belong to the password.
    """
    try:
        parts = _split(url)
        ports = [int(port) for port in re.findall(r":(\d+)(?=,|$)", parts.netloc)]
    except ValueError:
        raise _unreadable() from None
    # In `user:pass?x=word@host`, the start of the password appears where a port is expected.
    cut = "@" in parts.query and re.search(r":(?!\d+(,|$))[^:\]]*$", parts.netloc.rpartition("@")[2])
    if cut or "@" in parts.path + parts.fragment + parts.query.partition("=")[0]:
        raise _unreadable()
    if any(port > 65535 for port in ports):
        raise InvalidConfiguration("the port in the URL must be at most 65535")
    return parts


def _split(url: str) -> SplitResult:
    """Like `urlsplit`, but accept an IPv6 address in a list of servers, which newer Pythons reject."""
    found = re.match(r"[^:/?#]*://(?:[^/?#]*@)?([^@/?#]*,[^@/?#]*)(?=[/?#]|$)", url)
    if found is None:
        return urlsplit(url)
    parts = urlsplit(url[: found.start(1)] + url[found.end(1) :])
    return parts._replace(netloc=parts.netloc + found[1])


def _unreadable() -> InvalidConfiguration:
    return InvalidConfiguration(
        "the URL cannot be parsed: a character in its login or address must be escaped",
        hint="in a user's name and password, write / as %2F, ? as %3F, # as %23, [ as %5B and @ as %40",
    )


def options_of(parts: SplitResult, known: Collection[str]) -> dict[str, str]:
    """Return the options in a URL's query. Raises `InvalidConfiguration` for one that is not `known`."""
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    for name in options:
        check_known(name, sorted(known), f"the URL has an unknown option: {name}")
    return options


def as_fields(config: type, options: Mapping[str, str]) -> dict[str, Any]:
    """Parse and validate URL options, and return them as keyword arguments for the class `config`."""
    arguments = {}
    for option, text in options.items():
        name = "operation_timeout_s" if option == "timeout_s" else option
        declared = field_rules(config)[name]
        arguments[name] = declared.parse(option, text)
        declared.check(option, arguments[name])
    return arguments
