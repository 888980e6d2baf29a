"""Edge nodes: they keep a copy of some keys, work offline, and only make outbound connections."""
