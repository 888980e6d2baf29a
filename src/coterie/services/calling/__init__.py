"""The client side: turns a call on a proxy into requests to the nodes that host the service.

A call passes through these modules:

    clients     the proxy, which has the methods of the service's class
    recording   journals the call and its reply, if the caller is a durable execution
    binding     sets the deadline, applies the client's limits, and calls in process or over the wire
    remote      makes the attempts, and retries those that fail
    routing     chooses the endpoint of each attempt

`plans` holds each method's policy with its state, such as the retry budget. `hedging` sends a second request
if a node is suspected to be dead. `quorums` and `fallbacks` are two optional ways to make a call.
`engine_route` reaches the nodes to which there is no direct connection.

Start reading at `binding`.
"""
