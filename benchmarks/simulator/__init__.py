"""Benchmarks of the simulator: its speed, and how soon it finds planted bugs."""
