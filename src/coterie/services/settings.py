"""The node settings that configure services."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, ClassVar

from coterie._core.kernel.settings.config import Settings, check_address, setting
from coterie._core.ranges import DAY_S, Range
from coterie.errors import InvalidConfiguration

__all__ = ["ServiceSettings"]


@dataclass(frozen=True, kw_only=True)
class ServiceSettings(Settings):
    """The `[services]` table of coterie.toml."""

    table: ClassVar[str] = "services"

    grpc: str = setting(
        "off", "Where the gateway also listens for gRPC, or `off`.", "HOST:PORT|off", per_node=True
    )
    replies_s: Annotated[float, Range(1, 366 * DAY_S)] = setting(
        86400.0, "How long the replies of idempotent calls are kept at least."
    )
    release: str = setting(
        "", "The version of your program, for `coterie services endpoints --share`.", "NAME"
    )
    weight: Annotated[float, Range(above=0, most=1_000_000)] = setting(
        1.0, "The node's share of the calls, relative to the weights of the other nodes."
    )
    tls_peers: str = setting(
        "", "The identities of other apps, which reach only exported services.", "PATTERNS", for_clients=True
    )
    workflows: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The workflows and tasks served at `/workflows/NAME`, each with its signals, updates and queries."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.release) > 64 or not self.release.isprintable() or "=" in self.release:
            raise InvalidConfiguration(
                f"release must have at most 64 printable characters and no =, not {self.release!r}"
            )
        if self.grpc != "off":
            check_address("grpc", self.grpc, "off")
