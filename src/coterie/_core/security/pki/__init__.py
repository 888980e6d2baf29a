"""Certificates for mutual TLS between nodes; see docs/tls.md.

* `credentials`: what a node presents and whom it accepts, from files or from the cluster key.
* `certificates`: X.509, on the library `cryptography`.
"""
