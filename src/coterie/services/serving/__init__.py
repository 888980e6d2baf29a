"""The server side: runs service methods for calls from the wire, the HTTP gateway and the node itself.

Start reading at `dispatch`, which decodes a request, runs the method, and encodes the result. Before the
method runs, a concurrency limit or `shedding` may reject the call. For an `@idempotent` method, `replies`
either returns the reply that is stored under the call's idempotency key, or claims the key (`claims`), runs
the method and stores its reply.
"""
