"""Which commits go to the server together, and on what they rely."""

from __future__ import annotations

from collections import defaultdict

import pytest

from coterie.engines.nats.plan import LeaseRecord, Plan, read_lease
from coterie.engines.nats.records import SubjectRecord, decode, encode
from coterie.engines.nats.subjects import fence_subject, lease_subject
from coterie.errors import Conflict, Fenced, LeaseLost
from coterie.ports.store import ABSENT, Check, Commit, Fence, Put

pytestmark = pytest.mark.exhaustive


def known(**records: SubjectRecord) -> defaultdict[str, SubjectRecord]:
    return defaultdict(SubjectRecord, {f"k.{key}": record for key, record in records.items()})


def test_commits_that_could_skew_each_other_do_not_go_together() -> None:
    """Each checks the key that the other writes: together both would pass."""
    plan = Plan(known(a=SubjectRecord(1, b""), b=SubjectRecord(2, b"")))
    assert plan.add(Commit((Put("a", b"new"),), checks=(Check("b", 2),)))
    assert not plan.add(Commit((Put("b", b"new"),), checks=(Check("a", 1),)))
    assert not plan.add(Commit((Put("b", b"new"),)))
    assert not plan.add(Commit((Put("a", b"newer"),)))
    assert plan.add(Commit((Put("c", b""), Put("d", b"")), checks=(Check("b", 2),)))
    assert plan.checks == {"k.b": 2}
    assert [message.subject for message in plan.messages()] == ["k.a", "k.c", "k.d"]
    assert list(plan.revisions(12)) == [10, 12]


def test_a_check_relies_on_the_sequence_behind_the_version() -> None:
    records = known(a=SubjectRecord(5, b"", following=3), gone=SubjectRecord(6, None))
    plan = Plan(records)
    assert plan.add(Commit(checks=(Check("a", 8), Check("gone", ABSENT), Check("never", ABSENT))))
    assert plan.checks == {"k.a": 5, "k.gone": 6, "k.never": 0}
    for key, version in (("a", 5), ("gone", 6), ("never", 1)):
        with pytest.raises(Conflict):
            plan.add(Commit(checks=(Check(key, version),)))


def test_a_delete_of_nothing_writes_nothing_but_relies_on_it() -> None:
    plan = Plan(known(gone=SubjectRecord(6, None)))
    assert plan.add(Commit((), ("gone", "never")))
    assert plan.messages() == []
    assert plan.checks == {"k.gone": 6, "k.never": 0}


def test_only_a_later_token_is_written() -> None:
    records = known()
    records[fence_subject("lock")] = SubjectRecord(4, b"\x05")
    plan = Plan(records)
    assert plan.add(Commit(fences=(Fence("lock", 5),)))
    assert plan.messages() == []
    assert plan.add(Commit(fences=(Fence("lock", 9),)))
    assert not plan.add(Commit(fences=(Fence("lock", 7),))), "it may still come first"
    assert [message.subject for message in plan.messages()] == ["f.lock"]
    with pytest.raises(Fenced):
        plan.add(Commit(fences=(Fence("lock", 4),)))


def test_a_lease_names_the_keys_of_all_commits() -> None:
    records = known()
    records[lease_subject(7)] = decode(3, LeaseRecord(1000, keys=["old"]).message(7).data)
    plan = Plan(records)
    for key in ("old", "new"):
        assert plan.add(Commit((Put(key, b"", 7),)))
    [written] = [message for message in plan.messages() if message.subject == "l.7"]
    assert read_lease(decode(9, written.data)) == LeaseRecord(1000, keys=["old", "new"])
    assert plan.checks == {"l.7": 3}
    records[lease_subject(8)] = decode(3, LeaseRecord(1000, ended=True).message(8).data)
    records[lease_subject(9)] = decode(3, encode(None))
    for lease in (8, 9, 10):
        with pytest.raises(LeaseLost):
            plan.add(Commit((Put("key", b"", lease),)))
