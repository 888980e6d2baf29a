"""The commands of `python -m lab`.

`servers.py` has `list`, `install` and `start`, which call `lab.servers`. `verify.py` turns its options into a
`VerifyConfig`, runs `lab.verify`, and has `verify_report.py` print the progress and the report.
"""
