"""Which releases of Coterie the nodes of a cluster run.

Only the previous release may run beside this one. Code that stores a form which that release does not
understand asks `all_nodes_understand` first.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import count

from ..errors import InvalidConfiguration
from ..kernel.runtime import Runtime
from ..ports.releases import OlderNodes
from ..ports.store import Entry
from ..storage.reading import read_all
from ..storage.versions import release_of
from ..version import PREVIOUS_RELEASE, __version__
from .members import Member, MemberView, decode_member, members_prefix

type ReadEntries = Callable[[str], Awaitable[list[Entry]]]
"""Returns the entries below a prefix."""

_UPGRADE_POLL_S = 2.0
_EXPIRY_WAIT_S = 40
"""How long the record of a killed node is awaited. The default lease lasts 30 s."""


async def all_nodes_understand(runtime: Runtime, release: str) -> bool:
    """Return whether every node understands the stored forms that `release`, such as "1.2", has added.

    The answer covers only the nodes that run now. Processes that only start runs may be older, and a rollback
    may follow. So the previous release must still read such a form, or safely park its run.
    """
    view = runtime.bindings.get(MemberView)
    members: Iterable[Member]
    if view and view.members:
        members = view.members.values()
    else:  # This is a client, or a node whose watch has not delivered the members yet.
        entries = await read_all(runtime.ports.store, members_prefix(runtime.app.name))
        members = (decode_member(entry.value) for entry in entries)
    return all(understands(member, release) for member in members)


def understands(member: Member, release: str) -> bool:
    """Return whether a node runs `release` or a later one."""
    return release_of(member.version) >= release_of(release)


def is_older(member: Member) -> bool:
    """Return whether a node runs an earlier release than this process."""
    return not understands(member, __version__)


class OlderNodesOfClient:
    """Tells a process that is no member whether older nodes run. It looks again only while they do."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._are_running = False
        runtime.bindings[OlderNodes] = OlderNodes(lambda: self._are_running)

    async def look(self) -> None:
        """Read the members."""
        self._are_running = not await all_nodes_understand(self._runtime, __version__)

    async def follow(self) -> None:
        """Return once the upgrade is finished."""
        while self._are_running:
            await asyncio.sleep(_UPGRADE_POLL_S)
            await self.look()


def is_too_old(member: Member) -> bool:
    """Return whether a node runs a release that cannot run beside this one."""
    return not understands(member, PREVIOUS_RELEASE)


async def check_nodes(read: ReadEntries, app: str, report: Callable[[str], object]) -> None:
    """Raise `InvalidConfiguration` if a node is too old to run beside this release.

    A killed node's record stays until its lease expires. This waits for that, and tells `report`.
    """
    for waited_s in count():
        found = await _find_old_node(read, app)
        if found is None:
            return
        entry, member = found
        node = f"the node {member.name} still runs Coterie {member.version}"
        if not entry.lease or waited_s == _EXPIRY_WAIT_S:
            raise InvalidConfiguration(
                f"{node}, which cannot run beside Coterie {__version__}",
                hint=f"stop all nodes that are older than Coterie {PREVIOUS_RELEASE}, and try again",
            )
        if waited_s == 1:
            report(f"Waiting up to {_EXPIRY_WAIT_S} s, because {node}, or has just been killed")
        await asyncio.sleep(1)


async def _find_old_node(read: ReadEntries, app: str) -> tuple[Entry, Member] | None:
    for entry in await read(members_prefix(app)):
        member = decode_member(entry.value)
        if is_too_old(member):
            return entry, member
    return None
