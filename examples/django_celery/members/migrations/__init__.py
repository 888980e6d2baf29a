"""The migrations of the members' table."""
