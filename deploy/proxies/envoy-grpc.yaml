# Envoy in front of the gRPC ports of the shop's nodes, which run with --grpc 0.0.0.0:9000.
# See envoy.yaml for the DNS name "shop", and for a canary.
static_resources:
  listeners:
    # To serve other hosts, terminate TLS here.
    - address: {socket_address: {address: 127.0.0.1, port_value: 9090}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: shop
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
                route_config:
                  virtual_hosts:
                    - name: shop
                      domains: ["*"]
                      routes:
                        # Only for methods that are @idempotent. With a key, any other method commits its
                        # transactions once, but a retry may repeat its other effects.
                        - match:
                            path: /shop.Shop/Pay
                            headers: [{name: idempotency-key, present_match: true}]
                          route:
                            cluster: shop
                            timeout: 0s
                            retry_policy:
                              retry_on: connect-failure,refused-stream,reset,unavailable
                              num_retries: 2
                              host_selection_retry_max_attempts: 5
                              retry_host_predicate: &another_node
                                - name: envoy.retry_host_predicates.previous_hosts
                                  typed_config:
                                    "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                        - match: {prefix: /}
                          route:
                            cluster: shop
                            timeout: 0s  # The node keeps each call's deadline, and streams last longer.
                            retry_policy:
                              # Only what has had no effect. Drop unavailable if there is a proxy in between.
                              retry_on: connect-failure,refused-stream,reset-before-request,unavailable
                              num_retries: 2
                              host_selection_retry_max_attempts: 5
                              retry_host_predicate: *another_node
  clusters:
    - name: shop
      type: STRICT_DNS
      dns_lookup_family: V4_PREFERRED
      load_assignment:
        cluster_name: shop
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: shop, port_value: 9000}}}
      connect_timeout: 2s
      # Envoy allows 3 retries at a time by default, and a node that dies fails more requests than that.
      circuit_breakers: {thresholds: [{max_retries: 512}]}
      health_checks:
        - grpc_health_check: {authority: localhost}
          interval: 1s
          no_traffic_interval: 1s
          timeout: 2s
          healthy_threshold: 1
          unhealthy_threshold: 2
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          common_http_protocol_options: {idle_timeout: 10s}  # Below the gateway's keep_alive_s.
          explicit_http_config: {http2_protocol_options: {}}
