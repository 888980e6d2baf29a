"""The engines beside SQLite and PostgreSQL. Entry points in the group `coterie.engines` name them."""
