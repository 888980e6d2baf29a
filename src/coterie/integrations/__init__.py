"""Thin adapters to other systems. Each but `aws` needs the extra of its name."""
