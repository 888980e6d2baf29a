"""The code that both an edge and the centre run.

Start with `protocol`, which defines the messages. `deflated` compresses them, `ranges` finds the keys that
differ after a reconnect, and `subscriptions` checks which maps may be synced.
"""
