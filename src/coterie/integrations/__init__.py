"""Thin adapters to other systems. Each needs the extra of its name; for `aws`, that is `lambda`."""
