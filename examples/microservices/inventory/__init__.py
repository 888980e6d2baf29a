"""The inventory team's app."""
