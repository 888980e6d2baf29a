"""A payment provider, which does not use Coterie."""
