"""A simulated host: its processes, and what a program finds on it in place of the real machine.

`patches` replaces functions of the standard library; the `patched_*` modules have the replacements.
They answer from the `Environment` of the process that runs: its clocks, entropy, name and files.
"""
