"""The faults that depend on the simulated app. Generic host and network faults are in `simulation`.

`swarm` picks the fault classes of each simulation. While the clients run, `ports` and `workers` ask the
`FaultInjector` in `aimed` whether an operation should fail, and `upgrade` may restart nodes with a new
version. Afterwards, `time_jumps` skips ahead to the times that `due_times` finds.

Start with `aimed.py`.
"""
