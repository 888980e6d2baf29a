"""Certificates for mutual TLS between nodes.

A node either reads its certificate from files, or issues one to itself under a root that is derived from the
cluster key. Peers are checked by the identity in their certificate and not by host name, because addresses
prove nothing.

Read `credentials.py` first: it decides which certificate a node presents and which peers it accepts.
`certificates.py` reads and signs X.509 certificates. It is imported only on demand, because it needs the
optional library `cryptography`.
"""
