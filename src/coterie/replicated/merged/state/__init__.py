"""A replica in memory. This package reaches the disk only through the protocol `SharedDirectory`.

A `replica` has three layers, and a local write moves down through them:

    staged   adds the changes that are not on this node's disk yet; writers build on this layer
    view     adds the undelivered changes, which are on disk but not in the Log; readers see this layer
    logged   is built from the records of the Log alone (`log_state`)

Start with `changes`, and then read `durable` and `replica`. `table` holds the keys, `patches` are the changes
of edge nodes, and `redo` rebases changes after a restore of the engine.
"""
