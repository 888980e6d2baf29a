"""Migrations of an app's stored data. Nodes never import this package, so they know only one format.

`runner` first has each engine migrate its own tables. It then takes a lock, and applies the numbered
migrations, such as `format_5`. A migration changes entries through `editor`. It must recognize what it
has already converted, because an interrupted migration starts again from the beginning.

Start reading at `runner`. See decision 101.
"""
