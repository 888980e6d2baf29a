"""The node settings that configure services."""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, ClassVar

import msgspec

from coterie._core.kernel.settings.config import Settings, check_address, setting
from coterie._core.ranges import DAY_S, Range
from coterie._core.telemetry.logs import redact


class ProviderSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The table `[services.apps.NAME]`. The variables `COTERIE_APP_NAME_URL` and so on take precedence."""

    url: str = ""
    """The base URL of the other app's HTTP gateway, or of a load balancer in front of it."""
    token: str = ""
    """The bearer token to send, such as an API key."""
    token_file: str = ""
    """A file with the bearer token. It is read again every second, so it can be replaced at any time."""
    ca_file: str = ""
    """A PEM file with the CAs to trust for HTTPS, instead of the system's."""

    def __repr__(self) -> str:
        """Leave out the token, which must not get into a log."""
        return f"ProviderSettings(url={redact(self.url)!r}, ...)"


@dataclass(frozen=True, kw_only=True)
class ServiceSettings(Settings):
    """The `[services]` table of coterie.toml."""

    table: ClassVar[str] = "services"

    grpc: str = setting(
        "off", "Where the gateway also listens for gRPC, or `off`.", "HOST:PORT|off", per_node=True
    )
    replies_s: Annotated[float, Range(1, 366 * DAY_S)] = setting(
        8.0 * DAY_S, "How long idempotency keys and their replies are kept at least."
    )
    apps: dict[str, ProviderSettings] = field(default_factory=dict)
    """The `url`, `token`, `token_file` and `ca_file` of each other app that this app calls, by its name."""
    workflows: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The workflows and tasks served at `/workflows/NAME`, each with its signals, updates and queries."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            *,
            grpc: str = ...,
            replies_s: float | timedelta = ...,
            apps: dict[str, ProviderSettings] = ...,
            workflows: dict[str, tuple[str, ...]] = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.grpc != "off":
            check_address("grpc", self.grpc, "off")
