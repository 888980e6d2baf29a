"""gRPC as a translation in front of the gateway. It needs the extra `grpc`; docs/grpc.md has the mapping."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from coterie.errors import InvalidConfiguration

__all__ = ["needs_extra"]


@contextmanager
def needs_extra() -> Generator[None, None, None]:
    """Say what to install if a module of this package cannot be imported."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise InvalidConfiguration(f"gRPC needs {error.name}", hint="pip install 'coterie[grpc]'") from None
