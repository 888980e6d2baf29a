"""A second Django app, which uses everything that depends on a lease."""
