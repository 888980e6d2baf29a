"""Stored runs: what the engine holds for each call of a task or a workflow, and how that changes.

A *run* lives in the engine, not in a node. Its *record* holds its arguments, its state and the node that owns
it. Its *journal* holds a record for each step, timer and signal that it has completed. Nothing in this
package calls the application's code, so any connected process can use it.

Read `state.py` and `transitions.py` first, and then `keys.py` for the layout in the Store. `starting.py`,
`mailbox.py`, `watching.py`, `control.py`, `search.py` and `fork.py` are the operations of clients. The owner
of a run writes through `writer.py` and `ending.py`. `expiry.py` times runs out, and deletes finished ones.
"""
