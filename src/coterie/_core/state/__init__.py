"""Shared state: `strong` maps with their transactions, and locks (`coordination`)."""
