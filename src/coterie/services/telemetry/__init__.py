"""Measures service calls, on both the client side and the server side.

Start reading at `statistics`, which has the counters that the dispatcher updates and `/metrics` exports.
`tracing` wraps calls in OpenTelemetry spans. `observed` reports each call to the node's observers, and checks
the app's access rules.
"""
