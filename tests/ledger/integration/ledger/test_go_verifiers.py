"""Go's `sumdb` and torchwood accept what a ledger makes, and refuse the same proofs as `verify_receipt`."""

import asyncio
import random
from base64 import b64decode, b64encode
from collections.abc import Iterator
from hashlib import sha256
from operator import attrgetter
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foreign_programs import ask_go, running, sell
from ledger_kit import ORIGIN, Witness, shop
from virtual import until

from coterie.errors import CorruptData
from coterie.ledger import Receipt, verify_receipt
from coterie.ledger.merkle import LeafRange, RightEdge, consistency, inclusion, leaf_of, root_of
from coterie.ledger.notes import Signer
from coterie.ledger.receipts import EVENT, Proof, entry_of

pytestmark = pytest.mark.nightly

SEED = sha256(ORIGIN.encode()).digest()
SIGNER = Signer(ORIGIN, SEED)
WITNESSES = [Witness(number) for number in range(3)]
DATA, EXTRA = b"a sale", bytes(range(16)) + EVENT + b"5"
ODD = [*"\r \n\t+-=0_/A\0\x1c\x7f\x85\xa0é\u0665—\u2028\u200b\ufeff\ufffd😀", "\udcff"]
"""The last one stands for a byte that is not UTF-8."""


def test_tlog_accepts_the_proofs_of_trees_of_many_sizes() -> None:
    chance, entries = random.Random(1), [b"%d" % number for number in range(70_000)]
    tiles = RightEdge(0, {}).append([leaf_of(each) for each in entries])
    borders = {base + step for base in (256, 512, 4096, 65_536, 65_792) for step in (-1, 0, 1)}
    sizes = {70_000, *borders, *chance.sample(range(1, 70_000), 100)}
    pairs = [(old, size) for size in range(1, 34) for old in range(1, size + 1)]
    pairs += [(old, size) for size in sizes for old in (1, chance.randint(1, size), size - 1, size)]
    pairs += [(old, size) for size in borders for old in borders if old < size]
    questions: list[dict[str, object]] = []
    for old, size in pairs:
        tree, old_root = (
            {"size": size, "root": root_of(LeafRange(0, size), tiles)},
            root_of(LeafRange(0, old), tiles),
        )
        included = [root_of(each, tiles) for each in inclusion(old - 1, size)]
        continued = [root_of(each, tiles) for each in consistency(old, size)]
        questions.append(
            tree | {"ask": "inclusion", "at": old - 1, "data": entries[old - 1], "hashes": included}
        )
        questions.append(tree | {"ask": "consistency", "at": old, "hash": old_root, "hashes": continued})
    assert [each.refusal for each in ask_go(questions)] == [""] * 2 * len(pairs)
    assert all(each.refusal for each in ask_go(each | {"root": bytes(32)} for each in questions))


def test_note_signs_with_our_private_key_as_we_do() -> None:
    signers = [Signer(ORIGIN, sha256(bytes([number])).digest()) for number in range(20)]
    ours = [each.sign(7, bytes(32)) for each in signers]
    answers = ask_go({"ask": "sign", "key": each.reveal(), "text": ours[0].body} for each in signers)
    assert [each.value for each in answers] == [each.text for each in ours]


async def test_torchwood_verifies_the_tiles_entries_and_receipts_of_a_node(tmp_path: Path) -> None:
    it, sold, erased = shop(tmp_path, id=attrgetter("id")), 5000, 300
    async with running(it.app, tmp_path / "data", ledgers=("sales",)) as node:
        await sell(it, 0, sold)
        receipts = {at: await it.ledger.prove(at) for at in (*range(0, sold, 10), sold - 1)}
        await it.ledger.erase(str(erased), reason="request 17")

        async def has_sealed_the_erasure() -> bool:
            return (await it.ledger.status()).sealed == sold + 1

        await until(has_sealed_the_erasure)
        question = {"ask": "entries", "url": f"{node.http_address}/ledgers/sales/", "policy": it.policy}
        [answer] = await asyncio.to_thread(ask_go, [question])
        assert (answer.refusal, len(answer.value)) == ("", sold + 1)
        expected = [entry_of(Proof.parse(each.proof).extra, each.data) for each in receipts.values()]
        assert [b64decode(answer.value[at]) for at in receipts] == expected

        for key in ("entries/3", "tiles/0/3"):
            stored = await it.ledger._storage.parts.get(key, b"")
            await it.ledger._storage.parts.put(key, bytes(32) + stored[32:])
            assert (await asyncio.to_thread(ask_go, [question]))[0].refusal
            await it.ledger._storage.parts.put(key, stored)

    question = {"ask": "receipt", "policy": it.policy}
    asked = [question | {"data": each.data, "proof": each.proof.encode()} for each in receipts.values()]
    assert [each.refusal for each in ask_go(asked)] == [""] * len(receipts)
    assert ask_go([asked[0] | {"data": receipts[10].data}])[0].refusal


def line_of(name: str, signature: bytes) -> str:
    return f"— {name} {b64encode(signature).decode()}\n"


def signed(body: str) -> str:
    """Let the ledger and a quorum sign anything."""
    signature = SIGNER.verifier.id + Ed25519PrivateKey.from_private_bytes(SEED).sign(body.encode())
    return f"{body}\n{line_of(ORIGIN, signature)}{WITNESSES[0].cosign(body)}{WITNESSES[1].cosign(body)}"


def proof_of(position: int, size: int) -> tuple[str, str]:
    """Return the lines before the checkpoint, and its body."""
    entries = [entry_of(EXTRA, DATA) if at == position else b"%d" % at for at in range(size)]
    tiles = RightEdge(0, {}).append([leaf_of(each) for each in entries])
    hashes = [root_of(each, tiles) for each in inclusion(position, size)]
    return str(Proof(EXTRA, position, hashes, "")), SIGNER.sign(size, root_of(LeafRange(0, size), tiles)).body


def edits(text: str) -> Iterator[str]:
    """Yield the text with small changes of each character and line. Most are tried at the ends of words."""
    chance = random.Random(4)
    for at in range(len(text) + 1):
        yield from (text[:at], text[at:], text[:at] + text[at + 1 :])
        is_at_an_end = not set(text[max(0, at - 1) : at + 1]).isdisjoint(" \n=")
        tried = ODD if is_at_an_end else ["\r", *chance.sample(ODD, 3)]
        yield from (text[:at] + odd + text[at + gone :] for odd in tried for gone in (0, 1))
    lines = [f"{each}\n" for each in text.split("\n")[:-1]]
    for at in range(len(lines)):
        others = lines[:at] + lines[at + 1 :]
        yield "".join(others)
        for to in range(len(lines) + 1):
            yield from ("".join([*some[:to], lines[at], *some[to:]]) for some in (lines, others))


def with_other_signatures(body: str) -> Iterator[str]:
    log, first, second = signed(body).removeprefix(f"{body}\n").splitlines(keepends=True)
    third, wrong = WITNESSES[2], [each.cosign("other\n") for each in WITNESSES]
    wrong += [signed("other\n").splitlines(keepends=True)[2]]
    strangers = [line_of(f"stranger{number}", bytes(5)) for number in range(98)]
    odd = [line_of("x", bytes(length)) for length in range(7)]
    odd += [line_of(third.name, third._id + bytes(length)) for length in (0, 1, 8, 64, 71, 72, 73)]
    for time in (0, 2**63 - 1, 2**63, 2**64 - 1):
        signature = third._key.sign(f"cosignature/v1\ntime {time}\n{body}".encode())
        odd.append(line_of(third.name, third._id + time.to_bytes(8) + signature))
    chance, pool = random.Random(2), [*[log, first, second, third.cosign(body)] * 8, *wrong * 2, *odd]
    lists = [chance.choices(pool, k=chance.randint(0, 7)) for _ in range(600)]
    lists += [[log, first, second, each] for each in odd]
    for count in (97, 98):
        lists += [[log, first, second, *more[:count]] for more in (strangers, [first] * 98, odd[5:6] * 98)]
    yield from (f"{body}\n{''.join(lines)}" for lines in lists)


def with_other_bodies(body: str) -> Iterator[str]:
    origin, size, root = body.splitlines()
    # Between 2**62 and 2**63, tlog never returns.
    sizes = [0, -1, "", f"0{size}", f"+{size}", f"{size}.0", *range(1, 18), 2**62, 2**63, 10**30]
    yield from (signed(f"{origin}\n{each}\n{root}\n") for each in sizes)
    more = ["more\n", "one\ntwo\n", "\n", "\nmore\n", "more\n\n", "— x AAAAAAA=\n", "\n— x AAAAAAA=\n"]
    more += [f"{odd}\n" for odd in ODD[:-1]]
    more += ["x" * (length - len(body) - 1) + "\n" for length in (10**6, 10**6 + 1)] + ["é" * 500_000 + "\n"]
    yield from (signed(body + each) for each in more)
    yield from (signed(each) for each in edits(body) if ODD[-1] not in each)


def mutations() -> Iterator[str]:
    head, body = proof_of(5, 11)
    valid = head + signed(body)
    yield from edits(valid + line_of("stranger", bytes(5)))
    yield from (head + each for each in (*with_other_signatures(body), *with_other_bodies(body)))
    chance = random.Random(3)
    for _ in range(500):
        text = valid
        for at in chance.sample(range(len(valid)), 2):
            text = text[:at] + chance.choice(["\r", *chance.choices(ODD)]) + text[at:]
        yield text
    for position, size in ((5, 11), (0, 11), (10, 11), (0, 1)):
        head, body = proof_of(position, size)
        spellings = [
            f"{sign}{'0' * zeros}{position}" for sign in ("", "+", "-", "+-") for zeros in (0, 1, 5000)
        ]
        for index in (*spellings, "", "+", "-", "1_0", "0x5", size, 2**63, 2**64 + position, "9" * 5000):
            yield head.replace(f"index {position}\n", f"index {index}\n") + signed(body)


def test_a_proof_is_refused_exactly_where_torchwood_refuses_it(tmp_path: Path) -> None:
    policy, proofs = shop(tmp_path, WITNESSES).policy, sorted(set(mutations()))

    def refusal_of(proof: str) -> str:
        try:
            verify_receipt(Receipt(DATA, proof), policy)
        except CorruptData as error:
            return error.message
        return ""

    question = {"ask": "receipt", "policy": policy, "data": DATA}
    answers = ask_go(question | {"proof": each.encode(errors="surrogateescape")} for each in proofs)
    verdicts = [(refusal_of(proof), go.refusal, proof) for proof, go in zip(proofs, answers, strict=True)]
    differing = [f"{ours or go}: {proof!r:.900}" for ours, go, proof in verdicts if bool(ours) != bool(go)]
    assert not differing, "\n".join([f"{len(differing)} differ", *differing[:10]])
    accepted = sum(not each.refusal for each in answers)
    assert 300 < accepted < len(proofs) - 10_000, "both verdicts are tried often"
