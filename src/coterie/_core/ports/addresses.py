"""The syntax of `HOST:PORT`, which is the same in every setting and every list of servers."""

import ipaddress
import re

_ADDRESS = re.compile(
    r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<name>(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?))(?::(?P<port>[0-9]{1,5}))?"
)
_MAX_PORT = 65535


def split_address(text: str, *, default_port: int | None = None) -> tuple[str, int]:
    """Return the host, without brackets, and the port of `HOST:PORT`.

    The host is a name, an IPv4 address, or an IPv6 address in brackets. The port is 0 to 65535 in ASCII
    digits, and may be left out if there is a `default_port`. Anything else raises `ValueError`, which the
    caller replaces with an error that names its setting.
    """
    found = _ADDRESS.fullmatch(text)
    if found is None:
        raise ValueError("an address must be HOST:PORT")
    port = int(found["port"]) if found["port"] else default_port
    if port is None or port > _MAX_PORT:
        raise ValueError(f"an address must have a port between 0 and {_MAX_PORT}")
    host = found["ipv6"] or found["name"]
    if found["ipv6"]:
        ipaddress.IPv6Address(host)
    elif not host.isascii():
        host.encode("idna")  # The resolver does the same, and would fail only at the first connection.
    return host, port


def join_address(host: str, port: int) -> str:
    """Return `HOST:PORT`, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
