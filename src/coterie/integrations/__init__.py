"""Thin adapters that connect Coterie to other systems.

`aws` runs handlers that were written for AWS Lambda as tasks. `grpc` calls external gRPC services under a
policy. `spark` exposes strong maps and topics as tables of Apache Spark. `yarn` runs Spark and Hadoop jobs as
workflow steps.

The modules are independent, so import and read only the one that you need. Each module except `aws` requires
the extra of the same name, which is why this package imports none of them.
"""
