"""The path of a map operation from the program to a replica.

Start with `maps`, which validates and authorizes an operation. The `binding` then runs it on this node's
replica (`local`) or, in a client process, on some node (`remote`). A write in code that may run again goes
through the `outbox`. For a causal map, `causal` first waits until the replica's `frontier` has reached the
operation's `tokens`.
"""
