"""`coterie lab cap`. `shop` is the program, `cluster` runs it, `cap` is the script, and `screen` draws it."""
