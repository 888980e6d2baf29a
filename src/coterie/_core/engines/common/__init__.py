"""Building blocks that several engines share.

Argument validation (`store`, `log`, `commits`), request batching (`batching`) and watches (`feed`) work the
same way on most servers, so they are written once here. `calls` defines the messages of remote calls
over a `Wire`. Nothing in this package depends on a particular server.

Read `store.py` first: its abstract methods are what a new `Store` has to implement.
"""
