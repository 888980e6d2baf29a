"""`coterie services endpoints`: writes the nodes' addresses to a file for Envoy's service discovery (EDS)."""

from __future__ import annotations

import asyncio
import json
import math
import os
import socket
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from coterie._core.cluster.members import Member, MemberState, members_of
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.concurrency.background import Background
from coterie._core.kernel.runtime import Runtime
from coterie._ops.cli.generator import CliProgram, File, command
from coterie._ops.cli.output import note, visible
from coterie.errors import InvalidArgument, Outcome, Unavailable

from ...directory import OFFER

__all__ = ["assignment", "parse_shares", "write_endpoints"]

Address = tuple[str, int]
"""An IP address and a port."""

_TYPE = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"


@command("services endpoints")
def write_endpoints(
    program: CliProgram,
    *,
    to: File,
    watch: bool = False,
    grpc: bool = False,
    zone: str = "",
    share: dict[str, str] | None = None,
) -> None:
    """Write the nodes that take requests into a file for Envoy, as the cluster with the app's name.

    The file is replaced in one step. It stays as it is while the engine is away or no node takes requests.

    Options:
        --to FILE: The file that Envoy watches.
        --watch: Keep it up to date until Ctrl-C.
        --grpc: List the ports for gRPC instead of those for HTTP.
        --zone NAME: Envoy's zone. The nodes of other zones stand by.
        --share: The percentage of the requests that goes to the nodes with this --release. Repeat it for
            each release that runs; together they make 100.

    Examples:
        coterie services endpoints shop.py --to eds.json --watch
        coterie services endpoints shop.py --to eds.json --watch --zone a --share 1.4=90 --share 1.5=10
    """
    shares = parse_shares(share or {})

    async def update(runtime: Runtime) -> list[str]:
        """Write the file, and return the hosts that are missing from it because they have no address."""
        wanted = [
            each for each in _serving(runtime, grpc=grpc) if not shares or shares.get(OFFER.of(each).release)
        ]
        nodes, unknown = await _resolve(wanted, grpc=grpc)
        if not nodes and not watch:
            raise Unavailable(
                f"no node takes requests, so {to} stays as it is",
                hint="a node needs a port, a host name that resolves, and a share if there are any",
                outcome=Outcome.NOT_APPLIED,
            )
        if not nodes and to.exists():  # Envoy does not start without a file.
            note(f"no node takes requests, so {to} stays as it is")
        elif _replace(to, json.dumps(assignment(program.app.name, nodes, zone, shares), indent=1)):
            names = sorted(each.name for each in nodes.values())
            program.report(visible(f"{to} lists {', '.join(names) or 'no node'}"), nodes=names)
        return unknown

    async def run(runtime: Runtime) -> None:
        _check_releases(_serving(runtime, grpc=grpc), shares)
        changed = asyncio.Event()
        runtime.block(MembershipBlock).followers.append(lambda _: changed.set())

        async def follow(ready: Callable[[], None]) -> None:
            while True:
                changed.clear()
                unknown = await update(runtime)
                if watch:
                    ready()
                if unknown:
                    raise Unavailable(f"{to} lacks {', '.join(unknown)}: no such host is known")
                ready()
                await changed.wait()

        background = Background(runtime.ports.entropy.random)
        try:
            await background.start(f"writing {to}", follow)
            if watch:
                await asyncio.Event().wait()
        finally:
            await background.stop()

    if watch:
        program.run(run)
    else:
        program.ask(run)


def parse_shares(given: Mapping[str, str]) -> dict[str, float]:
    """Return each release's percentage of the traffic. Raises `InvalidArgument` unless the sum is 100."""
    hint = "name each release once, as in --share 1.4=90 --share 1.5=10"
    shares: dict[str, float] = {}
    for release, text in given.items():
        try:
            shares[release] = float(text.removesuffix("%"))
        except ValueError:
            shares[release] = math.nan
        if not 0 <= shares[release] <= 100:
            raise InvalidArgument(f"the share of {release!r} must be from 0 to 100, not {text!r}", hint=hint)
    total = sum(shares.values())
    if shares and not math.isclose(total, 100):
        raise InvalidArgument(f"the shares must make 100, not {total:g}", hint=hint)
    return shares


def assignment(
    cluster: str, nodes: Mapping[Address, Member], zone: str, shares: Mapping[str, float]
) -> dict[str, object]:
    """Return Envoy's `ClusterLoadAssignment`. A release's share is split among its nodes by weight.

    Shares take precedence over `zone`: a release with no node in Envoy's zone is called in the other zones.
    Otherwise a canary that is alone in a zone would get all of that zone's traffic.
    """
    releases = {at: OFFER.of(each).release if shares else "" for at, each in nodes.items()}
    near = {releases[at] for at, each in nodes.items() if zone and each.zone == zone}
    priorities = {at: int(releases[at] in near and each.zone != zone) for at, each in nodes.items()}
    totals: defaultdict[tuple[int, str], float] = defaultdict(float)
    for at, each in nodes.items():
        totals[priorities[at], releases[at]] += OFFER.of(each).weight
    groups = defaultdict(list)
    for at, each in sorted(nodes.items()):
        percent = shares.get(releases[at], 100) * OFFER.of(each).weight / totals[priorities[at], releases[at]]
        endpoint = {"address": {"socket_address": {"address": at[0], "port_value": at[1]}}}
        weighted = {"endpoint": endpoint, "load_balancing_weight": max(1, round(1000 * percent))}
        groups[priorities[at], each.zone].append(weighted)
    localities = [
        {"priority": priority, "locality": {"zone": name}, "lb_endpoints": endpoints}
        for (priority, name), endpoints in sorted(groups.items())
    ]
    return {"resources": [{"@type": _TYPE, "cluster_name": cluster, "endpoints": localities}]}


def _serving(runtime: Runtime, *, grpc: bool) -> list[Member]:
    serving = (each for each in members_of(runtime) if each.state is MemberState.SERVING)
    if grpc:
        return [each for each in serving if each.addresses.get("grpc")]
    return [each for each in serving if each.http]


def _check_releases(members: Sequence[Member], shares: Mapping[str, float]) -> None:
    """Raise if a running release has no share, since a typo could send all traffic to the canary."""
    for each in members:
        if shares and OFFER.of(each).release not in shares:
            raise InvalidArgument(
                f"{each.name} runs the release {OFFER.of(each).release!r}, which has no share",
                hint=f"if it is to get no requests, add --share {OFFER.of(each).release}=0",
            )


async def _resolve(members: Sequence[Member], *, grpc: bool) -> tuple[dict[Address, Member], list[str]]:
    """Return the members by IP address, which Envoy requires, and the host names that did not resolve."""
    nodes = {}
    unknown = []
    for each in sorted(members, key=lambda each: each.started):  # A new node may have the port of a dead one.
        url = urlsplit(f"//{each.addresses['grpc']}" if grpc else each.http)
        try:
            found = await asyncio.get_running_loop().getaddrinfo(url.hostname, None, type=socket.SOCK_STREAM)
        except OSError:
            unknown.append(str(url.hostname))
        else:
            socket_address = min(found)[4]  # IPv4 sorts before IPv6.
            nodes[str(socket_address[0]), url.port or 0] = each
    return nodes, unknown


def _replace(file: Path, text: str) -> bool:
    """Write `text` to `file` by a rename, the only change that Envoy notices. Return whether it changed."""
    if file.exists() and file.read_bytes() == text.encode():
        return False
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    temporary.write_text(text)
    temporary.replace(file)
    return True
