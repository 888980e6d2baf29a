"""Runs universes, reproduces them, and shrinks a failing universe to the faults that matter.

A *universe* is one deterministic simulation. A `UniverseRequest` with a seed goes in, and a `Result` comes
out.

Start with `universe`, which runs one scenario and returns its verdict. `forks` isolates each universe in its
own process, `fork_server` makes universes reproducible on any machine, `shrink` minimises failures, and
`decorator` runs universes under pytest.
"""
