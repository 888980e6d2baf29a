"""A Store that wraps the port of any engine, so that a test can watch or disturb its operations."""

from typing import Any

from coterie._core.ports.store import Store


class WrappedStore:
    """Passes everything on to `inner`. A subclass overrides what it does otherwise."""

    def __init__(self, inner: Store) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)
