# Envoy in front of the shop's nodes. The DNS name "shop" must resolve to the address of every node, as the
# name of a Compose service does. On Kubernetes, use a headless Service: shop-nodes in kubernetes.yaml.
static_resources:
  listeners:
    # To serve other hosts, terminate TLS here.
    - address: {socket_address: {address: 127.0.0.1, port_value: 8080}}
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
                            path: /Shop/pay
                            headers: [{name: idempotency-key, present_match: true}]
                          route:
                            # For a canary, run the new release under the DNS name "shop-canary", and change
                            # the weights, such as to 90 and 10. With the weight 0, that name need not exist.
                            weighted_clusters: &releases
                              clusters:
                                - {name: shop, weight: 100}
                                - {name: shop-canary, weight: 0}
                            timeout: 0s
                            retry_policy:
                              retry_on: connect-failure,refused-stream,reset,gateway-error
                              num_retries: 2
                              host_selection_retry_max_attempts: 5
                              retry_host_predicate: &another_node
                                - name: envoy.retry_host_predicates.previous_hosts
                                  typed_config:
                                    "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                        - match: {prefix: /}
                          route:
                            weighted_clusters: *releases
                            timeout: 0s  # The node keeps each call's deadline, and streams last longer.
                            retry_policy:
                              # Only what has had no effect. Never 5xx, gateway-error or reset.
                              retry_on: connect-failure,refused-stream,reset-before-request,retriable-headers
                              retriable_headers: [{name: retry-after, present_match: true}]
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
              - endpoint: {address: {socket_address: {address: shop, port_value: 8400}}}
      connect_timeout: 2s
      # Envoy allows 3 retries at a time by default, and a node that dies fails more requests than that.
      circuit_breakers: &limits {thresholds: [{max_retries: 512}]}
      health_checks: &checks
        - http_health_check: {path: /readyz, host: localhost}
          interval: 1s
          no_traffic_interval: 1s
          timeout: 2s
          healthy_threshold: 1
          unhealthy_threshold: 2
      typed_extension_protocol_options: &protocol
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          common_http_protocol_options: {idle_timeout: 10s}  # Below the gateway's keep_alive_s.
          explicit_http_config: {http_protocol_options: {}}
    - name: shop-canary
      type: STRICT_DNS
      dns_lookup_family: V4_PREFERRED
      load_assignment:
        cluster_name: shop-canary
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: shop-canary, port_value: 8400}}}
      connect_timeout: 2s
      circuit_breakers: *limits
      health_checks: *checks
      typed_extension_protocol_options: *protocol
