"""The composition root: the blocks that an app is made of, in the order in which they start."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from coterie.services.resilience import LimitBlock
from coterie.services import ServiceBlock
from coterie.replicated.edge.block import EdgeBlock
from coterie.replicated.edge.centre_block import CentreBlock
from coterie.events import TopicBlock
from ..kernel import Block, Declarations, NodeConfig, Ports
from ..kernel.detection import DetectionBlock
from ..kernel.detection.health import HealthBlock
from ..kernel.logs import LogBlock
from ..kernel.membership import MembershipBlock
from ..kernel.sessions.block import SessionBlock
from ..kernel.stalls import StallBlock
from coterie.services.exports import ExportBlock
from coterie.ledger.declarations import LedgerBlock
from ..security.permission_block import PermissionBlock
from ..state.coordination import CoordinationBlock
from coterie.replicated.large.block import LargeMapBlock
from coterie.replicated.merged.block import ReplicationBlock
from ..state.strong import StateBlock
from coterie.actors.block import ActorBlock
from ..work.schedules import ScheduleBlock
from ..work.tables import TablesBlock
from ..work.workflows import WorkflowBlock
from .lifespans import LifespanBlock
from .tls import TlsBlock

__all__ = ["blocks_of", "blocks_of_process"]

_AUTHENTICATORS = {"oidc", "api_keys", "client_ca", "login"}


def blocks_of(app: Declarations | None) -> Iterator[type[Block]]:
    """Yield the blocks that `app` needs, or all blocks for None."""

    def uses(feature: str) -> bool:
        return app is None or feature in app.features

    if uses("sessions"):
        yield SessionBlock
    yield from (MembershipBlock, DetectionBlock)
    if uses("replication"):
        yield ReplicationBlock
    if uses("large maps"):
        yield LargeMapBlock
    yield from (StateBlock, LimitBlock, CoordinationBlock, ScheduleBlock, ServiceBlock)
    if uses("workflows"):
        yield WorkflowBlock
    if uses("topics"):
        yield TopicBlock
    if uses("ledgers"):
        yield LedgerBlock
    if uses("tables"):
        yield TablesBlock
    if uses("actors"):
        yield ActorBlock


def blocks_of_process(
    app: Declarations,
    config: NodeConfig,
    ports: Ports,
    extra: Iterable[type[Block]],
    *,
    node: bool,
    serves: bool,
) -> Iterator[type[Block]]:
    """Yield all blocks of a node or a caller: those of its app, `extra`, and those that its settings need."""
    yield from _credentials(ports)
    if serves and "lifespans" in app.features:  # It opens before the app's work, and closes after it.
        yield LifespanBlock
    if config.edge:  # An edge is the only member of a cluster of its own.
        yield from (MembershipBlock, DetectionBlock, EdgeBlock, ServiceBlock)
    else:
        yield from blocks_of(app)
    if node and config.edge_maps:
        yield CentreBlock
    yield from extra
    yield from _access_control(app, config, serves=serves)
    if node:
        yield from (LogBlock, HealthBlock, StallBlock)


def _credentials(ports: Ports) -> Iterator[type[Block]]:
    if ports.credentials is not None and ports.credentials.from_key:
        yield TlsBlock
    elif ports.credentials is not None:
        from .certificates import CertificateBlock  # It needs the extra `security`.

        yield CertificateBlock


def _access_control(app: Declarations, config: NodeConfig, *, serves: bool) -> Iterator[type[Block]]:
    if app.rules or app.grants or (serves and config.gateway.keys() & _AUTHENTICATORS):
        yield PermissionBlock
    if "exports" in app.features or config.tls_peers:
        yield ExportBlock
