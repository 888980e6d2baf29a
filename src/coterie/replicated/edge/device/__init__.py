"""The edge's side of syncing, which `block` assembles on an edge node.

Map operations go through `bindings` to a local `copy` on the edge's `disk`. The `client` syncs the copies
over a `connection`, which runs on a `websocket`. Service `calls` go to the centre over `http`, and
`schedules` run locally. Both kinds of connection may pass through a `proxy`.

Start with `client` and `copy`.
"""
