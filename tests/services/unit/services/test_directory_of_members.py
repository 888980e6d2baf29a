"""Which members take calls to a service."""

from types import SimpleNamespace

import pytest
from core.cluster.test_machine import change, member

from coterie._core.cluster.members import MemberView
from coterie._core.cluster.membership import Member, MemberState
from coterie._core.ports.store import ChangeBatch
from coterie.services.directory import ServiceDirectory

pytestmark = pytest.mark.ci


def host(id_: str, service: str = "S", **facts: object) -> Member:
    return member(id_, announced={"services": {"services": [service]}}, **facts)


def test_only_serving_members_are_called() -> None:
    view = MemberView("app/member/")
    members = [
        host("b"),
        host("a"),
        host("c", state=MemberState.DRAINING),
        host("d", state=MemberState.STARTING),
        host("e", address=""),
        host("f", service="T"),
    ]
    view.apply(ChangeBatch(1, tuple(change(m) for m in members), snapshot=True))
    serving = {
        service: [each.node for each in found]
        for service, found in ServiceDirectory(SimpleNamespace(view=view)).serving.items()
    }
    assert serving == {"S": ["a", "b"], "T": ["f"]}
