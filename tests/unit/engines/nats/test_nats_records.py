"""Keys become subjects and back, and messages tell the commit that they belong to."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.engines.nats.records import SubjectRecord, decode, encode_changes
from coterie.engines.nats.subjects import filter_of, key_of, subject_of
from coterie.errors import CorruptData

pytestmark = pytest.mark.exhaustive

KEYS = st.text(
    st.characters(exclude_characters="\0", exclude_categories=["Cs"]) | st.sampled_from("/.%*> a"), min_size=1
)


@given(KEYS, KEYS)
def test_every_key_has_a_subject_of_its_own_that_nats_takes(one: str, other: str) -> None:
    subject = subject_of(one)
    assert key_of(subject) == one
    assert (subject == subject_of(other)) == (one == other)
    assert re.fullmatch(r"[!-~]+", subject)
    assert all(token and token not in {"*", ">"} for token in subject.split("."))


@given(KEYS, st.text("ab/.é"))
def test_the_filter_of_a_prefix_matches_all_its_keys(prefix: str, rest: str) -> None:
    filter_, matched = filter_of(prefix)
    assert prefix.startswith(matched)
    assert subject_of(prefix + rest).startswith(filter_.removesuffix(">"))


@given(st.sets(st.text("ab/", min_size=1), min_size=1), st.text("ab/", max_size=3))
def test_a_watch_of_any_prefix_knows_where_its_part_of_a_commit_ends(keys: set[str], prefix: str) -> None:
    messages = list(encode_changes(dict.fromkeys(keys, (b"", 0))))
    records = [decode(sequence, message.data) for sequence, message in enumerate(messages, 100)]
    assert {record.version for record in records} == {99 + len(keys)}
    mine = [
        record.shared > len(prefix)
        for record, message in zip(records, messages, strict=True)
        if key_of(message.subject).startswith(prefix)
    ]
    assert mine == [True] * (len(mine) - 1) + [False] * bool(mine)


def test_a_deleted_key_has_no_version_but_a_revision() -> None:
    [message] = encode_changes({"key": (None, 0)})
    record = decode(7, message.data)
    assert (record.value, record.version, record.revision) == (None, 0, 7)
    assert SubjectRecord().version == 0
    with pytest.raises(CorruptData, match="holds no entry"):
        decode(7, b"nonsense")
