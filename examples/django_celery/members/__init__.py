"""Members, who get a bonus when they sign up."""
