"""The extensions of JSON Schema that the gateway's schemas use."""

COMPUTED = "x-computed"
"""Marks the schema of a computed field, which a result has and an argument does not need."""
