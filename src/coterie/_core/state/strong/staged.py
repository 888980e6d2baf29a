"""What a transaction, on maps or on the team's own tables, can send if it commits."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple, Protocol

from ...kernel.authorization import Authorize
from ...kernel.declarations import Declarations
from .draft import Draft

__all__ = ["Destination", "Destinations", "Serialized", "Staged"]


class Serialized(NamedTuple):
    """A message as a row of the outbox keeps it."""

    destination: Destination
    payload: bytes
    """What `Destination.restore` gets. The app's payload codec is applied to it."""
    key: str = ""
    """Messages to one destination keep their order if they have the same key, unless it is empty."""


class Staged(Protocol):
    """A message that is sent only by a commit: pass it to `txn.add` or `db.add`."""

    def stage(self, draft: Draft) -> None:
        """Check the message, and let the commit of `draft` send it. Raise if the caller may not send it."""
        ...

    def serialize(self, authorize: Authorize) -> Serialized:
        """Check the message in the same way, and return it for the outbox. No node need be running."""
        ...


class Destination(ABC):
    """A declaration that `Staged` messages go to."""

    name: str

    @property
    @abstractmethod
    def address(self) -> str:
        """What identifies it in rows of the outbox and in messages, such as `mailbox support`."""

    def register(self, app: Declarations) -> None:
        """Let the outbox of `app` deliver messages here."""
        app.state(Destinations)[self.address] = self

    @abstractmethod
    def restore(self, payload: bytes) -> Staged:
        """Return the message that was serialized as `payload`, perhaps by another version of the program."""


class Destinations(dict[str, Destination]):
    """The destinations of an app, by their addresses."""
