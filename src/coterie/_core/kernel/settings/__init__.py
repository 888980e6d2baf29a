"""The declarations of a node's settings, and of the settings that extensions add.

Each setting is declared once, as a dataclass field. Its validation, command-line option, environment variable
and key in `coterie.toml` are all derived from that field, so they cannot drift apart. The values are read
elsewhere, by `coterie._core.node.settings`.

Read `config` first. `addresses` works out the address that a node advertises.
"""
