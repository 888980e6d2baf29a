"""Shared state: `strong` maps, `merged` maps and their types (`crdt`), and locks (`coordination`)."""
