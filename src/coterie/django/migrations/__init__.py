"""The migrations of Coterie's tables."""
