"""The simulator's support for each extension. `coterie.testing.extensions` loads these modules."""
