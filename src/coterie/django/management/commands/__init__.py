"""Coterie's management commands.

There is a single command, `coterie`. It forwards its arguments to Coterie's own command line, so subcommands
need no Django wrappers.
"""
