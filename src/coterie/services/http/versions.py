"""Rolling upgrades: tells an HTTP client to retry if only another version of the app understands its call."""

import zlib
from collections.abc import Mapping

from coterie import Principal
from coterie._core.cluster.members import MemberState
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.codec.descriptions import fingerprint
from coterie._core.kernel.runtime import Runtime
from coterie.errors import InvalidArgument, Outcome, Unavailable

from ..directory import OFFER, Offer
from ..spec import ServiceSpec

_CAN_DECODE = NodeRequest[tuple[str, bytes | None, bool], bool]("reads")
"""Asks a node whether it has the method at a path such as `/Shop/buy`, and can decode a JSON body for it.

The third element says whether the caller is anonymous, in which case only public methods count.
"""


def offer_methods(runtime: Runtime, services: Mapping[str, ServiceSpec]) -> int:
    """Answer other nodes' queries about this node's methods. Return a fingerprint of those methods."""
    methods = {
        f"/{service.name}/{method.name}": method.arguments_json
        for service in services.values()
        for method in service.methods.values()
    }
    anonymous = Principal("anonymous", "")
    authorizer = runtime.app.authorizer
    public = {path for path in methods if not authorizer.admit(anonymous, "call", path[1:].replace("/", "."))}

    def reads(call: tuple[str, bytes | None, bool]) -> bool:
        path, body, is_anonymous = call
        if path not in methods or (is_anonymous and path not in public):
            return False
        try:
            if body is not None:
                methods[path].decode_json(body)
        except InvalidArgument, ValueError, RecursionError:
            return False
        return True

    _CAN_DECODE.answer(runtime, reads)
    described = sorted((path, path in public, fingerprint(each.info)) for path, each in methods.items())
    return zlib.crc32(repr(described).encode())


async def refer_to_other_versions(
    runtime: Runtime, path: str, body: bytes | None = None, *, is_anonymous: bool = False
) -> None:
    """Raise a retryable `Unavailable` if a node with another version of the app could handle the call.

    One node of each other version is asked, so usually none. Nodes that share no service with this node are
    skipped: they run another part of the app, and the client's retry would not reach them.
    """
    offers = {each: OFFER.of(each) for each in runtime.block(MembershipBlock).members}
    own = next((offer for member, offer in offers.items() if member.id == runtime.id), Offer())
    versions = {
        offer.methods: member
        for member, offer in offers.items()
        if member.state is MemberState.SERVING
        and offer.methods != own.methods
        and not set(offer.services).isdisjoint(own.services)
    }
    answers = await _CAN_DECODE.ask_all(runtime, (path, body, is_anonymous), members=versions.values())
    if any(answers.answered.values()):
        raise Unavailable(
            f"this node cannot read this call of {path}, but nodes of another version can",
            hint="try again, so that the call reaches one of those nodes",
            outcome=Outcome.NOT_APPLIED,
        )
