"""What the gateway needs of the node behind it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any, Protocol

from ..spec import MethodSpec, ServiceSpec
from coterie.replicated.merged.session import Session
from coterie._core.kernel.telemetry import Family
from coterie._core.ports import Clock, Entropy
from coterie._core.ports.context import Metadata

__all__ = ["Backend", "DeclaredErrors"]


class DeclaredErrors(Protocol):
    """The exceptions that a program declares with `@app.error`."""

    def find(self, error: BaseException) -> tuple[str, int] | None:
        """Return the declared name and HTTP status of an exception's type, or None."""
        ...

    def declared(self) -> Iterable[tuple[str, type[Exception], int]]:
        """Return name, class and HTTP status of each declared exception."""
        ...


class Backend(Protocol):
    """A node, as the gateway sees it."""

    @property
    def name(self) -> str:
        """The node's name."""
        ...

    @property
    def app_name(self) -> str: ...

    @property
    def services(self) -> Mapping[str, ServiceSpec]:
        """The services that can be called, by name. Read once, when the ASGI app is made."""
        ...

    @property
    def errors(self) -> DeclaredErrors: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def entropy(self) -> Entropy:
        """The source of the identifiers under which internal errors are logged."""
        ...

    async def invoke(
        self,
        method: MethodSpec,
        arguments: Any,
        *,
        timeout_s: float,
        metadata: Metadata | None,
        session: Session | None = None,
    ) -> Any:
        """Call a method and return its typed result.

        `arguments` is the Struct of `method.arguments_json`, with one attribute for each parameter. Raises
        `DeadlineExceeded` after `timeout_s`. Cancelling it cancels the call.
        """
        ...

    def stream(
        self,
        method: MethodSpec,
        arguments: Any,
        *,
        timeout_s: float,
        metadata: Metadata | None,
        session: Session | None = None,
    ) -> AsyncIterator[Any]:
        """Call a streaming method and iterate over its typed items, for at most `timeout_s`.

        Closing the iterator (`aclose`, if it has one) cancels the call.
        """
        ...

    def ready(self) -> Sequence[str]:
        """Return why the node should get no requests now, one sentence for each reason."""
        ...

    def collect(self, gateway: Iterable[Family] = ()) -> Iterable[Family]:
        """Return the node's metrics, including those of the `gateway`."""
        ...
