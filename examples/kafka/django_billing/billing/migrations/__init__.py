"""The migrations of the billing app."""
