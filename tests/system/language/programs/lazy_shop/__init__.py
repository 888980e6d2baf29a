"""The modules that `new_features` imports lazily."""
