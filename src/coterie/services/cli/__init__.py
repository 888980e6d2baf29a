"""The commands `coterie services` that only a terminal can run."""
