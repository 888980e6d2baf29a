"""The `coterie services` subcommands that run only in a terminal.

`call` calls a service of a running cluster, and `proto` generates the schema for gRPC clients. The other
subcommands are generated from `coterie.services.ops.admin`.
"""
