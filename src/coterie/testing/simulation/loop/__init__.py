"""The simulator's event loop: asyncio's own loop, running on a virtual clock.

Start with `loop`. `scope` assigns each callback and task to a simulated process, and `threads` runs real
threads one at a time, in an order that the loop decides. `tasks` describes waiting tasks for error messages.
"""
