"""Edge nodes, which replicate selected keys, work offline, and make only outbound connections.

The cluster that an edge syncs with is called the centre. An edge never connects to the centre's engine. It
talks to a centre node over a WebSocket, and that node checks everything that the edge sends.

    device   the edge's side: its partial copies on disk, and the client that syncs them
    centre   the centre's side: a session for each connected edge, with validation and quotas
    shared   the protocol, and the code that both sides run

A write goes to the edge's disk. The client uploads it as a patch, and the centre's session appends the patch
to the map's Log. The reply carries the centre's changes to the keys that the edge subscribes to.

Start with `shared/protocol.py`, and then read `device/client.py` and `centre/session.py`. `extension.py`
chooses which blocks a node runs.
"""
