"""Serves an app's services to gRPC clients. This package needs the `grpc` extra.

Each gRPC call is translated into a request to the HTTP gateway. Authentication, limits and tracing are
therefore implemented once, and behave the same for both protocols. The protobuf schema is derived from the
services' type annotations.

Start reading at `server`. `call` translates one call, `schema` converts between protobuf messages and the
gateway's JSON, and `connection` handles HTTP/2.
"""

from collections.abc import Generator
from contextlib import contextmanager

from coterie.errors import InvalidConfiguration

__all__ = ["needs_extra"]


@contextmanager
def needs_extra() -> Generator[None]:
    """Turn a missing dependency of this package into an error that says which extra to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise InvalidConfiguration(f"gRPC needs {error.name}", hint="pip install 'coterie[grpc]'") from None
