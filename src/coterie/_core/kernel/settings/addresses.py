"""The addresses that a node advertises, which may differ from those that it listens on."""

import ipaddress
import re
import socket
from contextlib import suppress
from pathlib import Path

from ...errors import InvalidConfiguration
from ...ports.addresses import join_address, split_address
from ...ports.engine import mask_url


def parse_advertise(text: str) -> tuple[str, int]:
    """Return the host and the port (0 if none) of `HOST[:PORT]`. Raises `InvalidConfiguration`."""
    host = ""
    port = 0
    if _ip(text):  # Kubernetes gives a pod its IPv6 address without brackets.
        host = text
    else:
        with suppress(ValueError):
            host, port = split_address(text, default_port=0)
    if not host or host.isdigit() or _is_wildcard(host):
        raise InvalidConfiguration(
            f"advertise must be a HOST or HOST:PORT that other nodes can connect to, got {mask_url(text)!r}",
            hint="for example 10.0.0.5, [fd00::5]:7400 or shop-0.internal",
        )
    return host, port


def advertised(bound: str, advertise: str) -> str:
    """Return the address at which other nodes reach a node that listens on `bound`. Never a wildcard.

    Raises `InvalidConfiguration` if the address would have to be guessed.
    """
    try:
        host, port = split_address(bound)
    except ValueError:  # A Unix socket, or the wire in memory.
        return bound
    if advertise:
        host, forwarded = parse_advertise(advertise)
        return join_address(host, forwarded or port)
    if not _is_wildcard(host):
        return bound
    own = _own_addresses(ipv6=":" in host)
    if len(own) != 1:
        found = f"this host has several: {', '.join(own)}" if own else "none was found on this host"
        raise InvalidConfiguration(
            f"the node listens on {bound} and needs one address to advertise, but {found}",
            hint="name the one that other nodes can reach: --advertise HOST, or COTERIE_ADVERTISE",
        )
    return join_address(own[0], port)


def advertised_http(bound: str, advertise: str) -> str:
    """Return the address of a gateway that listens on `bound`. It is only displayed, so it may be a guess."""
    host, port = split_address(bound)
    if _is_wildcard(host):
        own = [parse_advertise(advertise)[0]] if advertise else _own_addresses(ipv6=":" in host)
        host = own[0] if len(own) == 1 else socket.gethostname()
    return join_address(host, port)


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach `host:port`. False for any other kind of address."""
    try:
        host, _ = split_address(address)
    except ValueError:
        return False
    ip = _ip(host)
    return ip.is_loopback if ip else host == "localhost"


def this_machine() -> str:
    """Return the value of `Member.machine`. Host names are not enough: clones and containers share them."""
    parts = [socket.gethostname()]
    with suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
        parts += [str(Path("/proc/self/ns", kind).stat().st_ino) for kind in ("pid", "net")]
    return "/".join(parts)


def _own_addresses(*, ipv6: bool) -> list[str]:
    """Return this host's addresses that other hosts may be able to reach. Works only on Linux."""
    try:
        table = Path("/proc/self/net", "if_inet6" if ipv6 else "fib_trie").read_text()
    except OSError:
        return []
    if ipv6:
        ips = [ipaddress.ip_address(bytes.fromhex(line[:32])) for line in table.splitlines()]
    else:
        local = re.findall(r"-- (\S+)\n(?: +/.*\n)*? +/32 host LOCAL", table)
        ips = [ipaddress.ip_address(each) for each in local]
    return sorted({str(ip) for ip in ips if not ip.is_loopback and not ip.is_link_local})


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with suppress(ValueError):
        return ipaddress.ip_address(host)
    return None


def _is_wildcard(host: str) -> bool:
    return not host.strip("0.:")  # Resolvers also accept 0 and 0.0.
