"""Where the data of topics is stored, and for how long.

Events are in the Log, and all other state is in the Store, so that a handler's writes and its progress form
one commit. Start with `keys`, which lists that state. `positions` finds offsets in the Log, and `retention`
deletes expired events. A failed event is stored as `dead_letter_format` describes, until an operator replays
or drops it through `dead_letters`.
"""
