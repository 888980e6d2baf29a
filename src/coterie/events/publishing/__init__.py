"""The write path: takes published events to the Log, in order for each key.

A plain publish is batched with concurrent ones (`appending`) and goes straight to the Log. An event that is
part of a commit, or has an id or a delay, is first written to the `outbox` in the Store. The partition's
`relay` then appends it to the Log, and `sweeping` wakes relays that have missed their notification.

Start with `publisher`. `routing` maps keys to partitions.
"""
