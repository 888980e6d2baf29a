"""The migration from Coterie 0.2 (format 4) to 0.3. Start reading at `migration`."""
