"""Benchmarks of services: calls between nodes, HTTP, and overload."""
