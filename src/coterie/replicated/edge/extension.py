"""The extension that makes a node an edge, or lets a centre node serve edges."""

import dataclasses
from collections.abc import Iterable, Mapping
from functools import partial
from typing import ClassVar, cast
from urllib.parse import quote

from coterie import App, Authorizer, NodeConfig
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Block, Ports
from coterie._core.node.extensions import Extension
from coterie._ops.admin.text import span
from coterie._ops.doctor.checks import DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie._ops.http.app import Gateway, Route
from coterie.access import Permissions, Role, permissions_of
from coterie.errors import InvalidConfiguration
from coterie.peers import PeersBlock
from coterie.services import ServiceBlock

from ..large.block import LargeMapSettings
from .centre.block import CentreBlock
from .centre.registry import known_edges
from .centre.route import serve_edge
from .device.block import EdgeBlock
from .settings import EdgeSettings, centre_setting, check_centre, edge_directory

_ROLE = Role("coterie-edge", "coterie:edge")
"""The role needed to connect as an edge node. Edges access maps directly, not through a service method."""
_EXPIRY_S = 35 * 86400.0
"""The doctor warns this long before a credential expires, so that an edge can go offline for a month."""
_MAX_SOCKET_BYTES = 100
_CHECKS = DoctorChecks(
    edge_refused=DoctorCheck(
        "warning",
        "maps",
        "coterie maps edges TARGET",
        "The edge keeps its changes on its own disk, and uploads them once you remove the cause.",
        link="maps",
    ),
    edge_credential=DoctorCheck(
        "warning",
        "security",
        "coterie maps edges TARGET",
        "Without a valid credential it cannot sync, but it keeps its changes. Give it a new API key or "
        "certificate with the same name while you can still reach it.",
    ),
)


class EdgesBlock(Extension):
    """Runs a node as an edge if the setting `edge` is given, and serves edges if `edge_maps` is given.

    `EventualMap` and `CausalMap` add this extension automatically. An app with only strong maps must call
    `app.use(EdgesBlock)`.
    """

    name = "edges"
    uses: ClassVar[tuple[type[Extension], ...]] = (PeersBlock,)
    order = 25
    settings: ClassVar[type[EdgeSettings]] = EdgeSettings
    commands: ClassVar[tuple[str, ...]] = (f"{__package__}.admin", f"{__package__}.cli")
    checks: ClassVar[Mapping[str, DoctorCheck]] = _CHECKS

    @classmethod
    def configure(cls, app: Declarations, config: NodeConfig) -> NodeConfig:
        """Add the role `coterie-edge`, and give an edge its private engine and socket."""
        if type(app.authorizer) in {Authorizer, Permissions}:  # A custom authorizer applies its own rules.
            permissions_of(cast("App", app)).built_in("connect", "as an edge", _ROLE)
        urls = config.of(EdgeSettings).edge
        if not urls:
            return config
        for url in urls.split(","):
            check_centre(url, mesh=config.tls == "mesh")
        directory = edge_directory(app.name, config)
        engine = NodeConfig(data=str(directory.parent)).engine_url(quote(directory.name))
        socket = f"{directory}/socket"
        given = {"engine": config.engine, "store": config.store, "events": config.events}
        for name, url in (given | {"rows": config.of(LargeMapSettings).rows}).items():
            if url not in {"", engine}:
                raise centre_setting(name)
        # Only commands on the same machine call an edge, so use a Unix socket if its path is short enough.
        is_private = config.listen == NodeConfig().listen and len(socket.encode()) <= _MAX_SOCKET_BYTES
        return dataclasses.replace(
            config, engine=engine, listen=f"unix:{socket}" if is_private else config.listen
        )

    @classmethod
    def arrange(
        cls, blocks: list[type[Block]], config: NodeConfig, ports: Ports, *, node: bool
    ) -> list[type[Block]]:
        """On an edge, replace the blocks that would need the centre's engine."""
        settings = config.of(EdgeSettings)
        if not settings.edge:
            return [*blocks, CentreBlock] if node and settings.edge_maps else blocks
        kept = (cls, ServiceBlock, PeersBlock)
        return [*(each for each in blocks if each.order <= MembershipBlock.order or each in kept), EdgeBlock]

    async def open(self) -> None:
        runtime = self.runtime
        if runtime.serves and not runtime.node and runtime.config.of(EdgeSettings).edge_maps:
            raise InvalidConfiguration("with member=False, edges cannot connect", hint="remove edge_maps")

    def routes(self, gateway: Gateway) -> Mapping[str, Route]:
        return {"/edge": Route(partial(serve_edge, self.runtime, gateway), websocket=True)}

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        found = []
        for edge in await known_edges(self.runtime):
            if edge.problem:
                summary = f"The edge {edge.name} cannot sync: {edge.problem}"
                found.append(_CHECKS.finding("edge_refused", summary, edge.name))
            if edge.expires is None:
                continue
            left_s = edge.expires - facts.now
            if abs(left_s) < _EXPIRY_S:
                when = f"expires in {span(left_s)}" if left_s > 0 else f"expired {span(-left_s)} ago"
                summary = f"The credential of the edge {edge.name} {when}"
                found.append(_CHECKS.finding("edge_credential", summary, edge.name))
        return found
