"""Credentials: bearer secrets for HTTP clients, and certificates for mutual TLS between nodes.

This package imports none of its modules, so an application loads only the modules that it uses. In
particular, the optional `cryptography` library is needed only for TLS.

Read `api_keys.py` first, for API keys, sessions and login links. `pki` has the certificates. The HTTP
authentication that uses these secrets is in the `gateway` package.
"""
