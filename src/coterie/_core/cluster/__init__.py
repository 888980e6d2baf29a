"""How nodes cooperate through the engine: membership, leases, the shared clock, timers and requests.

A piece of work has one owner at a time. An entry in the Store names the owner, and each of the owner's
commits checks the version of that entry, so a node that has been replaced cannot write, however long it was
frozen (`claims.py`). Read `membership` first, which tracks which nodes are alive.
"""
