"""Trees, proofs and policies, against the definitions in their specifications."""

from functools import cache
from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st
from ledger_kit import ORIGIN, Witness, continues, root_of

from coterie.errors import CorruptData, InvalidConfiguration
from coterie.ledger import Receipt, merkle, verify_receipt
from coterie.ledger.notes import Signer
from coterie.ledger.policy import Policy
from coterie.ledger.receipts import Proof, entry_of

pytestmark = pytest.mark.ci

ENTRIES = [b"%d" % number for number in range(66_000)]
SIGNER, WITNESSES = Signer(ORIGIN, bytes(32)), [Witness(number) for number in range(3)]
LOG = f"log {SIGNER.verifier}"
POLICY = "\n".join([LOG, *map(str, WITNESSES), "group two 2 witness0 witness1 witness2", "quorum two"])
sizes = st.integers(1, 1100) | st.sampled_from([255, 256, 257, 512, 65_535, 65_536, 65_537, 65_793])


@cache
def root(size: int) -> bytes:
    return root_of(ENTRIES[:size])


@cache
def tiles() -> dict[merkle.Tile, bytes]:
    return merkle.RightEdge(0, {}).append([merkle.leaf_of(each) for each in ENTRIES])


def hashes(spans: list[merkle.LeafRange]) -> list[bytes]:
    return [merkle.root_of(each, tiles()) for each in spans]


@pytest.mark.nightly
@given(sizes, st.lists(st.integers(0, 50), max_size=4))
def test_appends_from_any_edge_give_the_same_tree(size: int, counts: list[int]) -> None:
    edge = merkle.RightEdge(size, {each: tiles()[each] for each in merkle.RightEdge.tiles_of(size)})
    assert edge.root() == root(size)
    for count in counts:
        changed = edge.append([merkle.leaf_of(each) for each in ENTRIES[size : size + count]])
        size += count
        assert changed == {each: tiles()[each][: 32 * each.width_in(size)] for each in changed}
    assert edge.root() == merkle.root_of(merkle.LeafRange(0, size), tiles())


@given(sizes, sizes)
def test_proofs_hold_only_for_their_position(first: int, second: int) -> None:
    old, size = sorted((first, second))
    assert continues(old, root(old), size, root(size), hashes(merkle.consistency(old, size)))
    spans = merkle.consistency(old, size)
    assert merkle.roots_from(old, root(old), zip(spans, hashes(spans), strict=True)) == (
        root(old),
        root(size),
    )
    leaf, proof = sha256(b"\0" + ENTRIES[old - 1]).digest(), hashes(merkle.inclusion(old - 1, size))
    assert merkle.root_from(leaf, old - 1, size, proof) == root(size)
    for other in (old - 2, old, size, 2**63):
        assert merkle.root_from(leaf, other, size, proof) != root(size)


def receipt(*signing: Witness, signer: Signer = SIGNER, label: bytes = b"event a") -> Receipt:
    entries = [b"first", entry_of(extra := bytes(16) + label, b"data")]
    checkpoint = signer.sign(2, root_of(entries))
    text = checkpoint.text + "".join(each.cosign(checkpoint.body) for each in signing)
    return Receipt(b"data", str(Proof(extra, 1, [root_of(entries[:1])], text)))


def test_a_receipt_needs_its_data_its_ledger_and_a_quorum() -> None:
    one, two, _ = WITNESSES
    good = receipt(one, two)
    assert verify_receipt(good, POLICY)[:2] == (1, "a")
    shifted = str(Proof.parse(good.proof)._replace(extra=bytes(16) + b"event ad"))
    for bad, complaint in [
        (Receipt(b"date", good.proof), "is not entry 1"),
        (Receipt(b"ata", shifted), "is not entry 1"),
        (Receipt(b"data", good.proof.replace("index 1", "index 3")), "is not entry 3"),
        (Receipt(b"data", good.proof.replace("index 1", "index " + "1" * 5000)), "malformed"),
        (Receipt(b"data", good.proof + one.cosign("x") * 98), "malformed"),
        (receipt(one), "not a quorum"),
        (receipt(one, one), "not a quorum"),
        (receipt(one, Witness(7)), "not a quorum"),
        (receipt(one, two, signer=Signer("other.example", bytes(32))), "does not belong to"),
        (receipt(one, two, signer=Signer(ORIGIN, b"x" * 32)), "another key"),
        (receipt(one, two, label=b"erasure"), "is not an event"),
    ]:
        with pytest.raises(CorruptData, match=complaint):
            verify_receipt(bad, POLICY)
    whole = len(receipt(one).proof)
    for length in range(len(good.proof)):
        with pytest.raises(CorruptData, match="not a quorum" if length == whole else None):
            verify_receipt(Receipt(b"data", good.proof[:length]), POLICY)


@pytest.mark.parametrize(
    ("rest", "complaint"),
    [
        ("", "one line `quorum NAME`"),
        (f"{LOG}\nquorum none", "one line `log KEY`"),
        ("quorum two", "line 4 .* no earlier line defines 'two'"),
        ("group all 3 witness0 witness1", "between 1 and 2"),
        ("group all 0 witness0 witness1", "between 1 and 2"),
        ("group all 2 witness0 witness0", "member twice"),
        ("group all any witness0 none", "list `none`"),
        ("group witness0 any witness1", "is taken"),
        (str(WITNESSES[0]).replace("witness witness0", "witness twin"), "would count twice"),
        (str(WITNESSES[2]).replace("http:", "ftp:"), "must begin with"),
        (f"witness self {SIGNER.verifier}", "a witness that makes cosignatures"),
        (f"log {SIGNER.reveal()}", "not a public Ed25519 key"),
        ("witnesses 2", "expected `log KEY`"),
    ],
)
def test_a_wrong_policy_is_refused(rest: str, complaint: str) -> None:
    with pytest.raises(InvalidConfiguration, match=complaint) as caught:
        Policy(f"{LOG}  # Ours.\n{WITNESSES[0]}\n{WITNESSES[1]}\n{rest}")
    assert SIGNER.reveal()[-40:] not in str(caught.value)
