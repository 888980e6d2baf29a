"""Benchmarks of a cluster: idle cost, growth, releases and failover."""
