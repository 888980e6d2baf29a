"""The operator's tools for topics.

Start with `facts`, which computes the lag of consumer groups from their saved cursors.
The metrics, the `doctor` checks and the `admin` queries report that lag. `admin` also resolves dead letters.
`cli` prints the results and has the remaining commands, one of which moves a group back through `rewinding`.
"""
