"""Causal sessions: what a client has seen, and how that travels with its work."""
