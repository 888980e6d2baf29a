"""What the review knows about each extension. `coterie.testing.extensions` explains how these are loaded."""
