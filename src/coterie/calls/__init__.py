"""Calls between nodes: `services` carries them, and `resilience` decides how they are tried."""
