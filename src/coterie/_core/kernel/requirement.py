"""`Requirement`: what a declaration needs of the engine."""

from __future__ import annotations

import msgspec

from ..errors import Unsupported
from ..ports import Consistency, Durability, StoreGuarantees

__all__ = ["Requirement"]


class Requirement(msgspec.Struct, frozen=True, kw_only=True):
    """What a declaration needs of the engine that keeps the state."""

    what: str
    """Whose need it is, for messages: "the map 'stock'"."""
    consistency: Consistency = Consistency.LINEARIZABLE
    """How fresh its reads must be."""
    durability: Durability = Durability.NONE
    """What its writes must outlive."""
    several_keys: bool = False
    """Whether it commits several keys at once."""

    def check(self, given: StoreGuarantees) -> None:
        """Raise `Unsupported`, which says what is missing, if an engine guarantees less."""
        if given.consistency < self.consistency:
            missing = (
                f"{self.consistency} reads, but the engine {given.engine!r} gives only "
                f"{given.consistency} ones"
            )
        elif given.durability < self.durability:
            missing = (
                f"writes that outlive {self.durability}, but those of the engine {given.engine!r} "
                f"outlive only {given.durability}"
            )
        elif self.several_keys and not given.multi_key_commit:
            missing = f"commits of several keys, which the engine {given.engine!r} does not offer"
        else:
            return
        raise Unsupported(f"{self.what} needs {missing}", hint="docs/engines.md says which engines give it")
