"""Whether a node of another version could answer a call over HTTP that this one cannot read."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from coterie import Principal
from coterie._core.cluster.members import MemberState
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.codec.descriptions import fingerprint
from coterie._core.kernel.runtime import Runtime
from coterie.errors import InvalidArgument, Outcome, Unavailable

from .directory import OFFER, Offer
from .spec import ServiceSpec

__all__ = ["offer_methods", "refer_to_other_versions"]

_READS = NodeRequest[tuple[str, bytes | None, bool], bool]("reads")
"""Whether a node has the method with a path such as `/Shop/buy`, and can read these arguments in JSON.

For an anonymous caller, only the methods count that anyone may call.
"""


def offer_methods(runtime: Runtime, services: Mapping[str, ServiceSpec]) -> int:
    """Let other nodes ask this one about its methods, and return their fingerprint."""
    methods = {
        f"/{service.name}/{method.name}": method.arguments_json
        for service in services.values()
        for method in service.methods.values()
    }
    anonymous, authorizer = Principal("anonymous", ""), runtime.app.authorizer
    public = {path for path in methods if not authorizer.admit(anonymous, "call", path[1:].replace("/", "."))}

    def reads(call: tuple[str, bytes | None, bool]) -> bool:
        path, body, is_anonymous = call
        if path not in methods or (is_anonymous and path not in public):
            return False
        try:
            if body is not None:
                methods[path].decode_json(body)
        except (InvalidArgument, ValueError, RecursionError):
            return False
        return True

    _READS.answer(runtime, reads)
    described = sorted((path, path in public, fingerprint(each.info)) for path, each in methods.items())
    return zlib.crc32(repr(described).encode())


async def refer_to_other_versions(
    runtime: Runtime, path: str, body: bytes | None = None, *, is_anonymous: bool = False
) -> None:
    """Raise `Unavailable`, not applied, if another version of this program could answer the call.

    It asks one node of each other version, so usually none. Nodes that share no service with this one run
    another part of the app, and a client that tries again would not reach them.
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
    answers = await _READS.ask_all(runtime, (path, body, is_anonymous), members=versions.values())
    if any(answers.answered.values()):
        raise Unavailable(
            f"this node cannot read this call of {path}, but nodes of another version can",
            hint="try again, so that it reaches one of those",
            outcome=Outcome.NOT_APPLIED,
        )
