"""Benchmarks of a cluster: startup, idle cost, growth, contention and failover."""
