"""Which blocks a node or a connection runs, and in which order they start."""

from collections.abc import Iterable
from operator import attrgetter

from ..cluster.membership.block import MembershipBlock
from ..kernel.runtime import Block, Ports
from ..kernel.settings.config import NodeConfig
from ..locks.block import CoordinationBlock
from ..maps.block import StateBlock
from ..schedules.block import ScheduleBlock
from ..sql.connector import Connectors
from ..tasks.block import WorkflowBlock, definitions_of
from .extensions import Extensible
from .lifespans import LifespanBlock
lazy from ..sql.block import TablesBlock
lazy from ..worker.block import WorkerBlock


def blocks_of(app: Extensible) -> list[type[Block]]:
    """Return the blocks that the declarations of `app` need."""
    blocks: list[type[Block]] = [
        MembershipBlock,
        StateBlock,
        CoordinationBlock,
        ScheduleBlock,
    ]
    if definitions_of(app):
        blocks.append(WorkflowBlock)
    if app.state(Connectors):
        blocks.append(TablesBlock)
    return [*blocks, *app._extensions]


def blocks_of_process(
    app: Extensible,
    config: NodeConfig,
    ports: Ports,
    extra: Iterable[type[Block]],
    *,
    node: bool,
    serves: bool,
) -> list[type[Block]]:
    """Return all blocks of a node or a connection, in start order. The `extra` blocks start last."""
    blocks = blocks_of(app)
    if serves:
        blocks.insert(0, LifespanBlock)
    for extension in app._extensions:
        blocks = extension.arrange(blocks, config, ports, node=node)
    if node and WorkflowBlock in blocks:
        blocks.insert(blocks.index(WorkflowBlock) + 1, WorkerBlock)
    blocks.sort(key=attrgetter("order"))
    return [*blocks, *extra]
