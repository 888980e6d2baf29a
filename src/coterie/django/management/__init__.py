"""What Coterie adds to `manage.py`."""
