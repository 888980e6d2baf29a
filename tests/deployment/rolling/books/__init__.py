"""The table in which both apps record their effects."""
