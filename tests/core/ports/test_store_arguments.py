import math

import pytest
from msgspec.structs import replace

from coterie._core.ports import Consistency, Durability, SharingScope, StoreGuarantees
from coterie._core.ports.store import (
    Check,
    Commit,
    Fence,
    Put,
    validate_commit,
    validate_key,
    validate_prefix,
    validate_scan,
    validate_ttl,
)
from coterie.errors import InvalidArgument, Outcome, TooLarge

GIVEN = StoreGuarantees(
    engine="test",
    consistency=Consistency.LINEARIZABLE,
    durability=Durability.NONE,
    scope=SharingScope.PROCESS,
    max_key_bytes=8,
    max_value_bytes=8,
    max_commit_keys=4,
    min_lease_s=1.0,
)


@pytest.mark.parametrize("key", ["k", "k" * 8, "éééé", "\U0010ffff", " ", "\n", "\x01"])
def test_valid_keys_are_accepted(key: str) -> None:
    validate_key(key, 8)


@pytest.mark.parametrize("key", ["", "a\0", "\ud800", b"bytes", 1, None])
def test_invalid_keys_are_refused(key: object) -> None:
    with pytest.raises(InvalidArgument) as caught:
        validate_key(key, 8)  # type: ignore[arg-type]
    assert not isinstance(caught.value, TooLarge)
    assert caught.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.parametrize("key", ["k" * 9, "ééééé", "字字字"])
def test_keys_over_the_length_limit_are_refused(key: str) -> None:
    with pytest.raises(TooLarge, match="the limit is 8"):
        validate_key(key, 8)


@pytest.mark.parametrize(
    "commit",
    [
        Commit(),
        Commit((Put("a", b"x" * 8),)),
        Commit((Put("a", b""), Put("b", b"")), ("c",), (Check("a", 0),)),
        Commit((Put("a", b""),), (), (Check("a", 0), Check("a", 0)), (Fence("a", 1),)),
    ],
)
def test_valid_commits_are_accepted(commit: Commit) -> None:
    validate_commit(commit, GIVEN)


@pytest.mark.parametrize(
    ("commit", "error", "message"),
    [
        (Commit((Put("", b""),)), InvalidArgument, "non-empty"),
        (Commit((Put("a", "text"),)), InvalidArgument, "must be bytes, got str"),  # type: ignore[arg-type]
        (Commit((Put("a", b"x" * 9),)), TooLarge, "9 bytes; the limit is 8"),
        (Commit((Put("a", b""), Put("a", b""))), InvalidArgument, "duplicate key 'a'"),
        (Commit((Put("a", b""),), ("a",)), InvalidArgument, "duplicate key 'a'"),
        (Commit((), ("a", "a")), InvalidArgument, "duplicate key 'a'"),
        (Commit((), ("\0",)), InvalidArgument, "NUL"),
        (Commit(checks=(Check("", 0),)), InvalidArgument, "non-empty"),
        (Commit(fences=(Fence("x" * 9, 0),)), TooLarge, "the limit is 8"),
        (
            Commit((Put("a", b""),), ("b",), (Check("c", 0),), (Fence("d", 0), Fence("e", 0))),
            TooLarge,
            "4 keys, got 5",
        ),
    ],
)
def test_invalid_commits_are_refused(commit: Commit, error: type[InvalidArgument], message: str) -> None:
    with pytest.raises(error, match=message):
        validate_commit(commit, GIVEN)


def test_a_single_key_store_refuses_commits_of_several_keys() -> None:
    single = replace(GIVEN, multi_key_commit=False)
    validate_commit(Commit((Put("a", b""),), (), (Check("b", 0),)), single)
    with pytest.raises(InvalidArgument, match="one key in a commit"):
        validate_commit(Commit((Put("a", b""),), ("b",)), single)


@pytest.mark.parametrize("prefix", ["", "\0", "x" * 100, "é"])
def test_valid_prefixes_are_accepted(prefix: str) -> None:
    validate_prefix(prefix)


@pytest.mark.parametrize("prefix", ["\udfff", b"", None])
def test_invalid_prefixes_are_refused(prefix: object) -> None:
    with pytest.raises(InvalidArgument):
        validate_prefix(prefix)  # type: ignore[arg-type]


@pytest.mark.parametrize("limit", [0, -1, 10_001, True, 1.0, None])
def test_bad_limits(limit: object) -> None:
    with pytest.raises(InvalidArgument, match=r"between 1 and 10,000"):
        validate_scan("", "", limit)  # type: ignore[arg-type]


def test_lease_ttls_are_validated() -> None:
    for ttl_s in (1, 1.0, 3600.0, 1e9):
        validate_ttl(ttl_s, GIVEN)
    for ttl_s in (0.999, 0, -1, math.nan, math.inf, -math.inf):
        with pytest.raises(InvalidArgument, match="at least 1"):
            validate_ttl(ttl_s, GIVEN)
