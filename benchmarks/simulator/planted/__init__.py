"""Small programs with one planted bug each, of kinds that public post-mortems tell of. MENDED=1 mends it."""
