"""The checks that decide whether a simulated app has failed.

    promises      evaluates the app's `always`, `eventually` and `sometimes` conditions
    exceptions    finds unexpected exceptions in the program's code
    stuck_runs    finds workflow runs that cannot continue
    replicas      checks eventual and causal maps against `merged_oracle`; `edges` adds the edge nodes

Each check keeps its first failure, and `scenario` raises one of them as a `Violation`. Start with
`promises.py`.
"""
