"""Whether a node of another version could answer a call over HTTP that this one cannot read."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from coterie.errors import InvalidArgument, Outcome, Unavailable
from coterie._core.kernel import Runtime
from coterie._core.kernel.members import MemberState
from coterie._core.kernel.membership import MembershipBlock
from coterie._core.kernel.questions import Question
from coterie.access.rules import ANYONE, MEMBERS
from coterie._core.ports.codec.descriptions import fingerprint
from .spec import ServiceSpec

__all__ = ["offer_methods", "refer_to_other_versions"]

_READS = Question[tuple[str, bytes | None, bool], bool]("reads")
"""Whether a node has the method with a path such as `/Shop/buy`, and can read these arguments in JSON.

For an anonymous caller, only the methods count that anyone may call.
"""


def offer_methods(runtime: Runtime, services: Mapping[str, ServiceSpec]) -> None:
    """Let other nodes see whether this one's methods differ from theirs, and ask it about them."""
    methods = {
        f"/{service.name}/{method.name}": method.arguments_json
        for service in services.values()
        for method in service.methods.values()
    }
    public = {
        "/" + "/".join(target.rsplit(".", 1))
        for (action, target), rule in runtime.app.rules.items()
        if action == "call" and ANYONE in rule.who and MEMBERS not in rule.who
    }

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
    runtime.block(MembershipBlock).methods = zlib.crc32(repr(described).encode())


async def refer_to_other_versions(
    runtime: Runtime | None, path: str, body: bytes | None = None, *, is_anonymous: bool = False
) -> None:
    """Raise `Unavailable`, not applied, if another version of this program could answer the call.

    It asks one node of each other version, so usually none. Nodes that share no service with this one run
    another part of the app, and a client that tries again would not reach them.
    """
    if runtime is None:
        return
    membership = runtime.block(MembershipBlock)
    versions = {
        member.methods: member
        for member in membership.members
        if member.state is MemberState.SERVING
        and member.methods != membership.methods
        and not set(member.services).isdisjoint(runtime.services)
    }
    answers = await _READS.ask_all(runtime, (path, body, is_anonymous), members=versions.values())
    if any(answers.answered.values()):
        raise Unavailable(
            f"this node cannot read this call of {path}, but nodes of another version can",
            hint="try again, so that it reaches one of those",
            outcome=Outcome.NOT_APPLIED,
        )
