"""Background tasks, threads, deadlines, and the bridge between blocking code and the event loop.

Start with `background.py`, which runs a node's background tasks, and `threads.py`, which runs blocking code.
The package `synchronous` carries calls from threads back to the event loop. `patches.py` lists the patches
that Coterie installs in Python itself.
"""
