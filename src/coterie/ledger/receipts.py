"""Receipts, which prove offline that an event is in a ledger. Source: c2sp.org/tlog-proof.

An entry of the tree is `SHA-256(SHA-256(extra) + data)`, where `extra` is a salt of 16 random bytes followed
by a label: either `event ` and the id, or `erasure`. The tree therefore reveals nothing about the events, and
stays valid when a record is deleted.
"""

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import NamedTuple

import msgspec

from coterie.errors import CorruptData

from .merkle import HASH, leaf_of, root_from
from .notes import Checkpoint, as_base64, from_base64
from .policy import Policy

SALT_BYTES = 16
EVENT = b"event "
ERASURE = b"erasure"
_HEAD = "c2sp.org/tlog-proof@v1\n"
_PROOF = re.compile(
    rf"{re.escape(_HEAD)}(?:extra (.*)\n)?index (?:\+?0*([0-9]{{1,19}})|-0+)\n((?:.+\n){{0,63}})\n((?s:.*))"
)


class Receipt(msgspec.Struct, frozen=True):
    """An event as it was published, in its topic's format, and the proof that it is in the ledger."""

    data: bytes
    proof: str


class Proven(NamedTuple):
    """The position and id of a verified event, and the checkpoint that covers it. `id` may be empty."""

    position: int
    id: str
    checkpoint: Checkpoint


class Proof(NamedTuple):
    """An inclusion proof: the hashes that lead from one entry to the root of a checkpoint."""

    extra: bytes
    position: int
    hashes: Iterable[bytes]
    checkpoint: str

    @classmethod
    def parse(cls, text: str) -> Proof:
        found = _PROOF.fullmatch(text)
        if found:
            extra = from_base64(found[1] or "")
            hashes = [from_base64(line) or b"" for line in found[3].split("\n")[:-1]]
            if extra is not None and all(len(each) == HASH for each in hashes):
                return cls(extra, int(found[2] or 0), hashes, found[4])
        raise CorruptData("the proof is malformed", hint="keep its text exactly, with the last newline")

    def __str__(self) -> str:
        lines = [f"extra {as_base64(self.extra)}", f"index {self.position}", *map(as_base64, self.hashes)]
        return _HEAD + "\n".join([*lines, "", self.checkpoint])

    def leads_to(self, checkpoint: Checkpoint, entry: bytes) -> bool:
        """Return whether this proof shows that the tree of `checkpoint` contains `entry`."""
        return root_from(leaf_of(entry), self.position, checkpoint.size, self.hashes) == checkpoint.root


def entry_of(extra: bytes, data: bytes) -> bytes:
    """Return the tree entry for a record.

    `extra` is hashed separately, so that bytes cannot be moved between `extra` and `data` undetected.
    """
    return sha256(sha256(extra).digest() + data).digest()


def verify_receipt(receipt: Receipt, policy: str) -> Proven:
    """Verify that the ledger and a quorum of its witnesses vouch for `receipt.data`. This needs no node.

    `policy` is the content of a policy file. Raises `CorruptData` if the receipt is invalid, and
    `InvalidConfiguration` if the policy cannot be parsed.
    """
    trusted = Policy(policy)
    proof = Proof.parse(receipt.proof)
    checkpoint = trusted.verify(proof.checkpoint)
    label = proof.extra[SALT_BYTES:]
    if not proof.leads_to(checkpoint, entry_of(proof.extra, receipt.data)):
        raise CorruptData(f"the data of the receipt is not entry {proof.position} of {checkpoint.origin}")
    if not label.startswith(EVENT):
        raise CorruptData(f"entry {proof.position} of {checkpoint.origin} is not an event")
    return Proven(proof.position, label.removeprefix(EVENT).decode(errors="replace"), checkpoint)
