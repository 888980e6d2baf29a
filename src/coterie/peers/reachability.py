"""Checks whether nodes on other hosts can reach this node, by asking them to call it back."""

import asyncio
import logging

from coterie._core.cluster.members import Member, MemberState
from coterie._core.cluster.membership.membership import Membership
from coterie._core.cluster.node_requests import PING, NodeRequest
from coterie._core.errors import CoterieError
from coterie._core.kernel.runtime import Runtime
from coterie._core.kernel.settings.addresses import is_loopback

_CALL_BACK = NodeRequest[str, str]("call_back")
_log = logging.getLogger("coterie.membership")
_PEERS = 3
_TIMEOUT_S = 2.0
_RETRY_S = 5.0


class Reachability:
    """Detects a wrong address or a blocking firewall.

    The problem is logged, and stored in the node's record for `coterie status`. The check stops after its
    first success. Failure detection reports any later outages. A node on a loopback address, which is the
    default, is not checked: other hosts reach it through the engine.
    """

    def __init__(self, runtime: Runtime, membership: Membership) -> None:
        self._runtime = runtime
        self._membership = membership
        _CALL_BACK.answer(runtime, self._call_back)

    async def check(self) -> None:
        """Keep checking until a node on another host has reached this node."""
        membership = self._membership
        if is_loopback(self._runtime.address):
            return
        asked: list[Member] = []
        while me := membership.me:
            others = [m for m in membership.view.members.values() if m.machine not in {"", me.machine}]
            peers = [m for m in others if _can_call_back(m)][:_PEERS]
            if not peers:
                await membership.wait_changed()
                continue
            answers = await asyncio.gather(*(self._request_call_back(peer) for peer in peers))
            if "" in answers:
                await self._report(me, "")
                return
            if any(answers):
                await self._report(me, next(filter(None, answers)))
            elif peers == asked:  # If these peers were dead, they would have lost their leases by now.
                await self._report(me, f"no response from {', '.join(m.name for m in peers)}")
            asked = peers
            await asyncio.sleep(max(_RETRY_S, self._runtime.lease_s))

    async def _report(self, me: Member, problem: str) -> None:
        if bool(problem) == bool(me.unreachable):
            return
        if problem:
            _log.warning(
                "other nodes cannot reach this node at %s: %s. Check --listen, --advertise and the firewall",
                me.address,
                problem,
            )
        await self._membership.update(unreachable=problem)

    async def _request_call_back(self, peer: Member) -> str | None:
        """Return why `peer` cannot reach this node: empty if it can, and None if it does not respond."""
        try:
            channel = self._runtime.channels[peer.address]
            return await _CALL_BACK.ask(channel, self._runtime.id, timeout_s=2 * _TIMEOUT_S)
        except CoterieError:
            return None

    async def _call_back(self, id_: str) -> str:
        # The address comes from the Store, so a caller cannot make this node connect to an arbitrary host.
        runtime = self._runtime
        member = await self._membership.get(id_)
        if id_ == runtime.id:
            return "another node advertises the same address"
        try:
            answer = await PING.ask_at(runtime.ports.wire, member.address, None, timeout_s=_TIMEOUT_S)
        except CoterieError as error:
            return f"{runtime.name} reports: {error.message}"
        if answer != id_:
            return f"{runtime.name} reached a different node at that address"
        return ""


def _can_call_back(member: Member) -> bool:
    return member.state is MemberState.SERVING and bool(member.address) and not is_loopback(member.address)
