"""Large maps: eventual maps that are stored only in an engine, with no replica on the nodes.

Start with `block`, which chooses a backend. `on_rows` stores each CRDT entry as a row in an engine such as
Cassandra, and `on_store` stores each key in one entry of the Store. Both enforce the same `limits`, so an
application that works on one backend works on the other. An update reads the key from the backend, runs the
program's function, and writes the result back. The rows of concurrent updates merge, because the value of
a key is a set of entries, each with the unique id of the update that wrote it.
"""
