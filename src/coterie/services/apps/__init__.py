"""Calls between apps, which share only a URL. The called app is the *provider*.

A client of another app is an ordinary client whose channel is a `route`. The route sends each call to the
provider's HTTP gateway:

    providers   the URL and the token of a provider, from the code or the settings
    route       makes one call, and turns a response that is not a result into an error with its remedy
    messages    the headers and the body of a request, and the problem details of a response
    transport   what a route needs from an HTTP client; `http_client` implements it with aiohttp

An exported workflow is a service with three methods (`exported`), and a `remote` workflow is a client of that
service. `child` waits for a remote run as a step of a workflow.

Start reading at `route`.
"""
