"""The read path: delivers the events of a partition to the handler of a consumer group.

Start with `delivery`, which is the path of one event. `consumer` puts these parts together:

    fetching         reads events from the Log
    progress         queues them by key, and tracks which are done
    delivery         takes the ready ones to the handler
    handling         decodes them, calls the handler, and publishes dead letters
    failures         retries failed events, or gives up on them
    shared_commits   combines the transactions of many handler calls into one commit
    checkpoints      saves the group's progress in the Store
    parked           keeps the journal of a dead letter for its replay
    old_digests      recognizes what older journals have recorded about an event
    replays          brings the dead letters of an external topic back to their group
    skips            notes where unlisted types were skipped, for the release that lists them

`reading` is separate: it follows a topic without a group.
"""
