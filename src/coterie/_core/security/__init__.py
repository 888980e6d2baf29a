"""Bearer secrets for HTTP clients: API keys, sessions and login links.

The HTTP authentication that uses these secrets is in the `gateway` package.
"""
