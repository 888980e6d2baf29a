"""The API with which applications declare, start and control tasks and workflows.

`declarations.py` has the decorators, which create a `Task` or a `Workflow`. Starting one returns a `Handle`.
`steps.py` and `branches.py` have the functions that the body of a workflow calls. These modules check and
encode what the application passes in, and leave the rest to the packages `runs` and `replay`.
"""
