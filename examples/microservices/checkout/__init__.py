"""The checkout team's app."""
