"""Messages that a transaction, on maps or on the application's SQL tables, sends only if it commits."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from ..kernel.authorization import Authorize
from ..kernel.declarations import Declarations
from .draft import Draft


class Serialized(NamedTuple):
    """A message in the form in which an outbox row stores it."""

    destination: Destination
    payload: bytes
    """The argument for `Destination.restore`. The outbox encodes it with the app's payload codec."""
    key: str = ""
    """Messages with the same destination and the same non-empty key keep their order."""
    has_id: bool = False
    """Whether the destination itself drops a copy of the message."""


class Staged(Protocol):
    """A message that is sent only by a commit: pass it to `txn.add` or `db.add`."""

    def stage(self, draft: Draft) -> None:
        """Validate the message, and add it to the commit of `draft`. Raise if the caller may not send it."""
        ...

    def serialize(self, authorize: Authorize) -> Serialized:
        """Validate the message as `stage` does, and serialize it for the outbox. Needs no running node."""
        ...


class Destination(ABC):
    """A declaration that `Staged` messages are sent to."""

    name: str

    @property
    @abstractmethod
    def address(self) -> str:
        """The destination's identifier in outbox rows and in error messages, such as `mailbox support`."""

    def register(self, app: Declarations) -> None:
        """Let the outbox of `app` deliver messages here."""
        app.state(Destinations)[self.address] = self

    @abstractmethod
    def restore(self, payload: bytes) -> Staged:
        """Deserialize a message from `payload`, which another version of the application may have written."""


class Destinations(dict[str, Destination]):
    """The destinations of an app, by address."""


class StagedForms(dict[object, Callable[..., Iterable[Staged]]]):
    """For each bound method that sends messages, a function that takes its arguments and returns them."""
