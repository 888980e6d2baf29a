"""These tests borrow the fixtures of the HTTP server's own tests."""

from ops.http.server.conftest import client, raw, sample, serve, server

__all__ = ["client", "raw", "sample", "serve", "server"]
