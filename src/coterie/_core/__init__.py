"""The core: tasks, workflows, queues, schedules, locks, strong maps, own tables, and how they are operated.

This package is private. Programs import its names from `coterie` and `coterie.errors`, and extensions also
from `coterie.lowlevel`. It neither imports nor names an extension: see ARCHITECTURE.md.
"""
