"""Edge nodes, which replicate selected keys, work offline, and make only outbound connections.

The cluster that an edge syncs with is called the centre. An edge never connects to the centre's engine. It
talks to a centre node over a WebSocket, and that node checks everything that the edge sends.

Start with `protocol`, which defines the messages. `client` is the edge's side of a connection, and `session`
is the centre's side. `extension` chooses which blocks a node runs.
"""
