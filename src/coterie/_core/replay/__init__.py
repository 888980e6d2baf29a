"""Replays a workflow's body from its journal. No I/O."""
