"""Parses a policy, which says whose signatures make a checkpoint valid. Source: c2sp.org/tlog-policy.

log shop.example/sales+1a2b3c4d+AQ...
witness bank bank.example+5e6f7a8b+BA... https://witness.bank.example
witness auditor auditor.example+9c0d1e2f+BA... https://auditor.example/witness
group both all bank auditor
quorum both
"""

import re
from collections.abc import Container
from typing import NamedTuple

from coterie.errors import CorruptData, InvalidConfiguration

from .notes import COSIGNATURE, SIGNATURE, Checkpoint, Verifier

_MAX_WITNESSES = 64
"""The most witnesses that a policy may name. A checkpoint can hold at most 100 signatures."""


class Witness(NamedTuple):
    name: str
    key: Verifier
    url: str
    """The URL to which the ledger sends checkpoints for cosigning. Verifiers do not need it."""


class _Group(NamedTuple):
    threshold: int
    members: list[str]


class Policy:
    """A parsed policy file: a ledger's public key, its witnesses, and the quorum that must cosign.

    Invalid text raises `InvalidConfiguration`.
    """

    def __init__(self, text: str) -> None:
        self.witnesses: dict[str, Witness] = {}
        self._groups = {"none": _Group(0, [])}
        self._logs: list[Verifier] = []
        self._quorums: list[str] = []
        for number, line in enumerate(text.split("\n"), 1):
            try:
                self._add(line.partition("#")[0].split())
            except InvalidConfiguration as error:
                raise InvalidConfiguration(f"line {number} of the policy: {error.message}") from None
        if len(self._logs) != 1 or len(self._quorums) != 1:
            raise InvalidConfiguration(
                "a policy needs one line `log KEY`, and one line `quorum NAME`",
                hint="without witnesses, write `quorum none`",
            )
        self.log: Verifier = self._logs[0]

    def is_met(self, keys: Container[Verifier]) -> bool:
        """Return whether the witnesses with these keys are a quorum."""
        met = {name for name, each in self.witnesses.items() if each.key in keys}
        for name, group in self._groups.items():  # A group's members are defined before it.
            if len(met.intersection(group.members)) >= group.threshold:
                met.add(name)
        return self._quorums[0] in met

    def verify(self, text: str) -> Checkpoint:
        """Parse a checkpoint. Raises `CorruptData` unless the ledger and a quorum have signed it."""
        checkpoint = Checkpoint.parse(text)
        signers = checkpoint._signers([self.log, *(each.key for each in self.witnesses.values())])
        if checkpoint.origin != self.log.name or self.log not in signers:
            raise CorruptData(
                f"the checkpoint does not belong to {self.log.name}, or is signed with another key"
            )
        if not self.is_met(signers):
            raise CorruptData(f"{len(signers) - 1} witnesses signed the checkpoint, which is not a quorum")
        return checkpoint

    def _add(self, words: list[str]) -> None:
        match words:
            case []:
                pass
            case ["log", key, *_]:
                self._logs.append(Verifier.parse(key, SIGNATURE))
            case ["witness", name, key, *url]:
                self._add_witness(
                    Witness(self._new(name), Verifier.parse(key, COSIGNATURE), "".join(url[:1]))
                )
            case ["group", name, threshold, *members] if members:
                counts = {"any": 1, "all": len(members)} | {str(n + 1): n + 1 for n in range(len(members))}
                if threshold not in counts:
                    raise InvalidConfiguration(
                        f"the threshold of this group must be any, all, or between 1 and {len(members)}"
                    )
                if len(set(members)) < len(members) or "none" in members:
                    raise InvalidConfiguration("a group must not list a member twice, or list `none`")
                self._groups[self._new(name)] = _Group(counts[threshold], list(map(self._known, members)))
            case ["quorum", name]:
                self._quorums.append(self._known(name))
            case _:
                raise InvalidConfiguration(
                    "expected `log KEY`, `witness NAME KEY URL`, `group NAME N MEMBERS` or `quorum NAME`"
                )

    def _add_witness(self, witness: Witness) -> None:
        if any(each.key.public == witness.key.public for each in self.witnesses.values()):
            raise InvalidConfiguration(
                f"{witness.name} has the key of another witness, and would count twice"
            )
        if witness.url and not re.match(r"https?://[^/]", witness.url):
            raise InvalidConfiguration(f"the URL of {witness.name} must begin with https:// or http://")
        if len(self.witnesses) >= _MAX_WITNESSES:
            raise InvalidConfiguration(f"a policy must have at most {_MAX_WITNESSES} witnesses")
        self.witnesses[witness.name] = witness

    def _new(self, name: str) -> str:
        if name in self.witnesses or name in self._groups:
            raise InvalidConfiguration(f"the name {name!r:.60} is taken by another witness or group")
        return name

    def _known(self, name: str) -> str:
        if name not in self.witnesses and name not in self._groups:
            raise InvalidConfiguration(f"no earlier line defines {name!r:.60}")
        return name
