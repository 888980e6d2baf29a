"""The core: tasks, workflows, queues, schedules, locks, strong maps and SQL tables.

This package is private. Applications import its names from `coterie` and `coterie.errors`, and outside
extensions also import from `coterie.lowlevel`. Bundled extensions import it directly. The core neither
imports nor names any extension, so it works without them.

The subpackages are layers, and each imports only from the layers below it. ARCHITECTURE.md lists them. To
read from the top, start at `node/app.py`. To read from the bottom, start at `ports/store.py`.
"""
