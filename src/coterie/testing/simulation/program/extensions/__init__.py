"""What each extension needs in a universe. `coterie.testing.extensions` explains how these are loaded."""
