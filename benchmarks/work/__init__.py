"""Benchmarks of the core: a whole shop, tasks, workflows and agents."""
