"""The guarantees that a declaration requires from the engine."""

import msgspec

from ..errors import Unsupported
from ..ports import Consistency, Durability, StoreGuarantees


class Requirement(msgspec.Struct, frozen=True, kw_only=True):
    """The guarantees that a declaration requires from the engine that stores its state."""

    what: str
    """The declaration as error messages name it, such as "the map 'stock'"."""
    consistency: Consistency = Consistency.LINEARIZABLE
    """The consistency that reads must have."""
    durability: Durability = Durability.NONE
    """The failures that writes must survive."""
    several_keys: bool = False
    """Whether the declaration needs atomic commits of several keys."""

    def check(self, given: StoreGuarantees) -> None:
        """Raise `Unsupported`, naming the missing guarantee, if the engine does not meet the requirement."""
        if given.consistency < self.consistency:
            missing = (
                f"{self.consistency} reads, but the engine {given.engine!r} gives only "
                f"{given.consistency} ones"
            )
        elif given.durability < self.durability:
            missing = (
                f"writes that survive {self.durability}, but those of the engine {given.engine!r} survive "
                f"only {given.durability}"
            )
        elif self.several_keys and not given.multi_key_commit:
            missing = f"commits of several keys, which the engine {given.engine!r} does not offer"
        else:
            return
        raise Unsupported(
            f"{self.what} needs {missing}",
            hint="docs/reference/engines.md says which engines provide that guarantee",
        )
