"""Which node owns which partition. Consumer groups and actors both share their work this way."""
