"""Security. A program loads only the modules that it uses."""
