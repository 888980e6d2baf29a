"""Faults for development: kill or pause a node, cut or slow its links.

A node has no code that injects faults. These actions only send a request to the `coterie up --chaos` that
started the nodes, through a Unix socket that no other user can open. Without that process they fail.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from ...errors import InvalidArgument, NotFound, Unavailable
from ...kernel import NodeConfig, Runtime
from .registry import Cli, Table, action, query

__all__ = ["FAULTS", "Fault", "FaultRequest", "address_file", "faults", "heal", "send"]

Kind = Literal["kill", "pause", "partition", "slow", "heal", "list"]
_For = Annotated[float, Cli("--for", time=("1s", "10m"), help="How long.")]
_By = Annotated[float, Cli("--by", time=("1ms", "10s"), help="The delay in each direction.")]
_TIMEOUT_S = 10.0
FAULTS = Table("kind nodes others began until state", empty="There are no faults.")


class FaultRequest(msgspec.Struct, frozen=True):
    """What the supervisor is to do. A side is a list of node names and `zone:NAME`, separated by commas."""

    kind: Kind
    side: str = ""
    other: str = ""
    for_s: Annotated[float, msgspec.Meta(ge=0, le=600)] = 0.0
    delay_s: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0


class Fault(msgspec.Struct):
    """A fault of `nodes`, or of their links to `others`. Times are in seconds since 1970."""

    kind: Kind
    nodes: list[str]
    others: list[str]
    began: float
    until: float
    delay_s: float
    active: bool = True

    @property
    def state(self) -> str:
        """Whether it is `active` or `over`."""
        return "active" if self.active else "over"


def address_file(app: str, config: NodeConfig) -> Path:
    """Return the link to the supervisor's socket. The socket is elsewhere, since its path must be short."""
    return Path(config.data, f"{app}.chaos")


async def send(app: str, config: NodeConfig, request: FaultRequest) -> list[Fault]:
    """Send a request, and return the faults that it concerns. This needs neither a node nor the engine."""
    try:
        reader, writer = await asyncio.open_unix_connection(str(address_file(app, config).readlink()))
    except OSError:
        raise NotFound(
            f"no `coterie up --chaos` runs {app} from this directory",
            hint="faults are for development only: start the nodes with coterie up TARGET --chaos",
        ) from None
    try:
        with closing(writer):
            writer.write(msgspec.json.encode(request) + b"\n")
            answer: list[Fault] | str = msgspec.json.decode(
                await asyncio.wait_for(reader.read(), _TIMEOUT_S), type=list[Fault] | str
            )
    except (OSError, msgspec.DecodeError) as error:
        raise Unavailable("`coterie up --chaos` does not answer") from error
    if isinstance(answer, str):
        raise InvalidArgument(answer)
    return answer


@query("lab chaos list")
async def faults(runtime: Runtime) -> list[Fault]:
    """Return the active faults and the latest ones that are over, the newest first."""
    return await send(runtime.app.name, runtime.config, FaultRequest("list"))


@action(
    "lab chaos kill",
    title="Kill {node}?",
    consequence="It gets SIGKILL, so it cannot clean up. Other nodes take over its work, and its supervisor "
    "starts it again.",
    done="{node} was killed.",
    table=FAULTS,
    json="faults",
)
async def kill_node(runtime: Runtime, node: str) -> list[Fault]:
    """Kill NODE with SIGKILL. Its supervisor starts it again.

    Examples:
        coterie lab chaos kill shop.py shop-2
    """
    return await send(runtime.app.name, runtime.config, FaultRequest("kill", node))


@action(
    "lab chaos pause",
    title="Pause {node} for {for_s:g} s?",
    consequence="Its process stops while its ports stay open, and it wakes up by itself. If it is the node "
    "that writes the SQLite file, no node can write meanwhile.",
    done="{node} is paused for {for_s:g} s.",
    table=FAULTS,
    json="faults",
)
async def pause_node(runtime: Runtime, node: str, *, for_s: _For = 30) -> list[Fault]:
    """Stop the process of NODE with SIGSTOP. Its ports stay open.

    Examples:
        coterie lab chaos pause shop.py shop-2 --for 10s
    """
    return await send(runtime.app.name, runtime.config, FaultRequest("pause", node, for_s=for_s))


@action(
    "lab chaos partition",
    title="Cut {side} off for {for_s:g} s?",
    consequence="No byte passes between the two sides until the time is up. Both still reach the engine, "
    "so they keep their leases.",
    done="{side} is cut off for {for_s:g} s.",
    table=FAULTS,
    json="faults",
)
async def partition(runtime: Runtime, side: str, other: str = "", *, for_s: _For = 30) -> list[Fault]:
    """Cut the links between SIDE and OTHER, or all other nodes. Both still reach the engine.

    Examples:
        coterie lab chaos partition shop.py zone:a zone:b --for 1m
    """
    return await send(runtime.app.name, runtime.config, FaultRequest("partition", side, other, for_s))


@action(
    "lab chaos slow",
    title="Slow down the links of {side} for {for_s:g} s?",
    consequence="All traffic between the two sides takes {delay_s:g} s longer each way until the time is up.",
    done="The links of {side} are slow for {for_s:g} s.",
    table=FAULTS,
    json="faults",
)
async def slow_link(
    runtime: Runtime, side: str, other: str = "", *, delay_s: _By = 0.2, for_s: _For = 30
) -> list[Fault]:
    """Delay the traffic between SIDE and OTHER, or all other nodes.

    Examples:
        coterie lab chaos slow shop.py shop-3 --by 500ms
    """
    return await send(runtime.app.name, runtime.config, FaultRequest("slow", side, other, for_s, delay_s))


@action(
    "lab chaos heal",
    title="End the faults now?",
    consequence="Paused nodes wake up, and links work again. Writes under an expired lease are refused.",
    done="The faults have ended.",
)
async def heal(runtime: Runtime, node: str = "") -> list[Fault]:
    """End all faults, or those of NODE."""
    return await send(runtime.app.name, runtime.config, FaultRequest("heal", node))
