"""The centre's side of syncing, which trusts nothing that an edge sends.

The `route` authorizes an edge, and the `block` admits its `session`. The session validates each upload
(`checks`, `quotas`, and the writer ids in the `registry`), appends it to the map's Log, and replies with the
changes from `feeds`. `relay` serves strong maps. All sessions of a node share one `state`.

Start with `session`.
"""
