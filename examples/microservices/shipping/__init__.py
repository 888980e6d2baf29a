"""The shipping team's app."""
