"""What an engine is to the node: a bundle of the ports that it offers, opened by URL."""

from __future__ import annotations

import re
from typing import Protocol

import msgspec

from .clock import Clock
from .entropy import Entropy
from .external import ExternalTopic
from .log import Log, LogGuarantees
from .queue import ExternalQueue
from .store import Store, StoreGuarantees
from .usage import ConnectionUsage
from .wire import WireGuarantees

__all__ = [
    "DescribeEngine",
    "Engine",
    "EngineDescriptor",
    "Guarantees",
    "OpenEngine",
    "OpenTopic",
    "mask_url",
]

_HOST = r"(?:[\w.%-]*+|\[[\w:.%]++\])(?::\d++)?"
_URL = re.compile(rf"(?:[^/?#]*@)?(?P<place>{_HOST}(?:,{_HOST})*+(?:/[^?#@=]*+)?)(?:[?#][^@]*+)?")
"""What follows `://`. An `@` after the host may end a password with `/` or `?` in it, so it never matches."""
_ADDRESS = re.compile(r"[^@=]*|unix:/[^:=]*")
"""A string that is not a URL and has neither a login nor options, such as `127.0.0.1:8000` or `memory:`."""


def mask_url(text: str) -> str:
    """Return only the scheme, the hosts and the path of a URL.

    What cannot be parsed, such as a libpq string, becomes `(secret)`, since any part may be a password.
    """
    scheme = re.match(r"[\w+.-]+://", text)
    if scheme is None:
        return text if _ADDRESS.fullmatch(text) else "(secret)"
    found = _URL.fullmatch(text, scheme.end())
    return scheme[0] + (found["place"] if found else "(secret)")


class Engine(Protocol):
    """An open engine. A port that it does not offer is None."""

    @property
    def name(self) -> str:
        """The name in the engine's descriptor."""
        ...

    @property
    def store(self) -> Store | None: ...

    @property
    def log(self) -> Log | None: ...

    def statistics(self) -> dict[str, int | float | str]:
        """Return counters and states for metrics and for `coterie status`."""
        ...

    async def close(self) -> None:
        """Release everything. Idempotent."""
        ...


class OpenEngine(Protocol):
    """The function that opens an engine."""

    async def __call__(self, url: str, *, clock: Clock, entropy: Entropy) -> Engine:
        """Open the engine at `url`.

        Raises `InvalidConfiguration` when the URL or the settings behind it cannot be right,
        `CorruptData` when the data cannot be read, `Unavailable` when it cannot be reached.
        """
        ...


class DescribeEngine(Protocol):
    """The function that asks a server about itself, and changes nothing there."""

    async def __call__(self, url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, ConnectionUsage | None]:
        """Return what its Store guarantees, and its limit if it has one. Raises as `OpenEngine` does."""
        ...


class OpenTopic(Protocol):
    """The function that opens a topic which belongs to programs that know nothing of Coterie."""

    def __call__(self, url: str, *, entropy: Entropy) -> ExternalTopic | ExternalQueue:
        """Return the topic that `url` names. It connects when it is first used."""
        ...


Guarantees = tuple[StoreGuarantees | LogGuarantees | WireGuarantees, ...]
"""What each port of an engine guarantees, in one configuration."""


class EngineDescriptor(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that others need to know about an engine before they import it.

    A *reference* is a string `package.module:name`. It is imported when it is first needed, so that the
    client library of an engine need be installed only where the engine is used.
    """

    name: str
    """The engine's name, which is also a scheme of its URLs."""
    aliases: tuple[str, ...] = ()
    """Other schemes of its URLs, for instance for TLS."""
    open: str = ""
    """Reference to the function that opens it: an `OpenEngine`. Empty if it has no Store or Log."""
    describe: str = ""
    """Reference to a `DescribeEngine`, if `open` creates something on the server. `coterie check` uses it."""
    purpose: str = ""
    """If it has no Store or Log: what to use it for instead, as a hint for whoever names it as the engine."""
    open_participant: str = ""
    """Reference to the function that opens a database of this kind which is not the engine of the app, but
    commits together with it: an `OpenParticipant`. Empty if there is none."""
    open_topic: str = ""
    """Reference to the function that opens topics of other programs: an `OpenTopic`. Empty if it has none."""
    open_rows: str = ""
    """Reference to what opens its rows: an `OpenRows`. Empty if it has none."""
    cloudevents_prefix: str = "ce-"
    """What the headers with the attributes of a CloudEvent begin with in those topics."""
    guarantees: str = ""
    """Reference to a mapping from configurations, in words such as "with three members", to `Guarantees`.

    The strongest comes first. The words are empty for the default configuration.
    """
    requirement: str = ""
    """What to install with pip when a module is missing, such as `coterie[redis]`."""

    @property
    def schemes(self) -> tuple[str, ...]:
        """All schemes of the engine's URLs."""
        return (self.name, *self.aliases)
