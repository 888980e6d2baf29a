"""Connects the apps of one `Cluster` or simulation to each other, for the extensions that call other apps.

`testing/extensions.py` loads the module of an extension only if an app uses that extension.
"""
