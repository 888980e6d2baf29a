"""A real PostgreSQL as a host of a universe, and what leads the drivers of a program to it."""
