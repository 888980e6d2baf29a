"""The operator's tools: the command line, the console, the doctor and the HTTP listener.

An operator's request passes through these parts:

    cli, http   receive the request from a shell, or from the `console` in a browser
    admin       runs the query or action, which uses the engine or sends requests to the nodes
    doctor      gathers facts from the engine and the nodes, and turns them into findings
    reports     answers requests about health and errors on each node

`node` adds the listeners, metrics and reports to a node, and `mount.py` runs a node inside the application's
own ASGI server. `data.py` copies an app's data to another engine, `reset.py` confirms a restore, and `html`
builds simple pages.

Start reading at `admin/registry.py`.
"""
