"""Serves an app's services over HTTP.

A method is called by sending JSON in a POST request to `/Service/method`. This package also provides
streaming responses, GET requests for `@cacheable` methods, routes for workflows, an index page and an OpenAPI
document. The listener and authentication belong to the core's gateway, to which this package only adds
routes.

Start reading at `routes`, which turns requests into calls.
"""
