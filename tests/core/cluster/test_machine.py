"""The view that a node has of the members, from the batches of a watch."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.cluster.members import MemberView
from coterie._core.cluster.membership import EventKind, Member, MemberState
from coterie._core.ports.store import Change, ChangeBatch

encode = msgspec.msgpack.encode


def member(id_: str, **facts: object) -> Member:
    given_facts = {"name": id_, "address": f"host-{id_}:1", "state": MemberState.SERVING}
    return Member(id=id_, **{**given_facts, **facts})  # type: ignore[arg-type]


def change(m: Member, version: int = 1) -> Change:
    return Change(f"app/member/{m.id}", encode(m), version)


def gone(id_: str) -> Change:
    return Change(f"app/member/{id_}", None, 2)


def kinds(events: list) -> list[tuple[str, str]]:
    return [(event.kind.value, event.member.id) for event in events]


def test_members_join_change_and_leave() -> None:
    view = MemberView("app/member/")
    assert kinds(view.apply(ChangeBatch(1, (change(member("a")),), snapshot=True))) == [("joined", "a")]
    draining = member("a", state=MemberState.DRAINING)
    assert kinds(view.apply(ChangeBatch(2, (change(draining),)))) == [("changed", "a")]
    assert view.apply(ChangeBatch(3, (change(draining),))) == []
    assert kinds(view.apply(ChangeBatch(4, (gone("a"), gone("never there"))))) == [("left", "a")]


def test_a_snapshot_replaces_what_was_known() -> None:
    view = MemberView("app/member/")
    view.apply(ChangeBatch(1, (change(member("a")), change(member("b"))), snapshot=True))
    events = view.apply(ChangeBatch(9, (change(member("b")), change(member("c"))), snapshot=True))
    assert kinds(events) == [("left", "a"), ("joined", "c")]


def test_an_unreadable_member_record_is_skipped() -> None:
    view = MemberView("app/member/")
    bad = Change("app/member/x", b"\xc1 nonsense", 1)
    no_text = Change(
        "app/member/y", encode(member("y", name="name")).replace(b"name", b"\xff\xff\xff\xff"), 1
    )
    events = view.apply(ChangeBatch(1, (bad, no_text, change(member("a"))), snapshot=True))
    assert kinds(events) == [("joined", "a")]
    assert kinds(view.apply(ChangeBatch(2, (Change("app/member/a", b"\xc1", 2),)))) == [("left", "a")]
    assert kinds(view.apply(ChangeBatch(3, (change(member("a")),)))) == [("joined", "a")]


@given(
    st.lists(
        st.tuples(st.sampled_from("abcd"), st.sampled_from(["join", "drain", "leave", "snapshot"])),
        max_size=40,
    )
)
def test_the_membership_view_matches_a_plain_dict_model(steps: list[tuple[str, str]]) -> None:
    view, model = MemberView("app/member/"), dict[str, Member]()
    for number, (id_, step) in enumerate(steps, 1):
        state = MemberState.DRAINING if step == "drain" else MemberState.SERVING
        if step == "snapshot":
            view.apply(ChangeBatch(number, tuple(change(m) for m in model.values()), snapshot=True))
        elif step == "leave":
            model.pop(id_, None)
            view.apply(ChangeBatch(number, (gone(id_),)))
        else:
            model[id_] = member(id_, state=state)
            events = view.apply(ChangeBatch(number, (change(model[id_]),)))
            assert all(event.kind in {EventKind.JOINED, EventKind.CHANGED} for event in events)
        assert view.members == model


def test_records_of_other_versions_are_read() -> None:
    """An older node writes no `zone`, and a newer one writes fields that this one does not know."""
    record = msgspec.to_builtins(member("a", zone="east"))
    older = {name: value for name, value in record.items() if name != "zone"}
    view = MemberView("app/member/")
    for written, zone in ((older, ""), ({**record, "colour": "red"}, "east")):
        view.apply(ChangeBatch(1, (Change("app/member/a", encode(written), 1),)))
        assert view.members == {"a": member("a", zone=zone)}
