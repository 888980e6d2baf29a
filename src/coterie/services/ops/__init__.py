"""The operator's tools for services. `ServiceBlock` registers them with the core.

Start reading at `admin`, whose queries collect data from the nodes for the console, the admin API and the
command line. `cli` has the commands that run only in a terminal. `doctor` turns the nodes' recent policy
events into findings of `coterie doctor`.
"""
