"""Coterie's additions to `manage.py`.

Django discovers management commands by this package's name. The only command is in `commands/coterie.py`.
"""
