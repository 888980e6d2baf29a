"""The `coterie services` subcommands that run only in a terminal.

`call` calls a service of a running cluster, `envoy` writes the nodes' endpoints to a file that Envoy watches,
and `proto` generates the schema for gRPC clients. The three modules are independent of each other. The other
subcommands are generated from `coterie.services.ops.admin`.
"""
