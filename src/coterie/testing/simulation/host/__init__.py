"""A simulated host: its processes, and the environment that code sees in place of the real machine.

`patches` replaces functions of the standard library with the versions in the `patched_*` modules, so
application code runs unmodified. The replacements use the `Environment` of the current simulated process: its
clocks, entropy, host name and files.

Start with `process` and `environment`. `seal` keeps C libraries, which bypass the patches, from reaching real
servers.
"""
