"""Which node owns which partition. Extensions spread their work over the nodes this way."""
