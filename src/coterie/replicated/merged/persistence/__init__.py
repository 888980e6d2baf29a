"""Keeps replicas on the node's disk and in the engine.

On disk, `storage` writes each change to a write-ahead `journal`. The `follower` then appends the change to
the engine's Log, and reads the changes of other nodes. One node runs the `compactor`, which saves `snapshots`
in the Store and trims the Log. `schema` checks each map's declaration against the stored one.

Start with `follower`.
"""
