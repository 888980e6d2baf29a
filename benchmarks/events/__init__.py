"""Benchmarks of topics and views."""
