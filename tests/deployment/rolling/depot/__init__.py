"""Another team's app, with a database of its own."""
