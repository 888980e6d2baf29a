# What Istio needs besides kubernetes.yaml. An API server has accepted it, but it has never run in a mesh:
# see docs/how-to/services/proxies.md.
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata:
  name: shop
spec:
  selector:
    matchLabels: {app: shop}
  mtls: {mode: STRICT}  # With tls = "mesh", nothing else keeps plain text out.
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: shop
spec:
  host: shop
  trafficPolicy:
    connectionPool:
      http: {idleTimeout: 10s}  # Below the gateway's keep_alive_s.
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: shop
spec:
  hosts: [shop]
  http:
    - route:
        - destination: {host: shop}
      # Only what no node has seen. Istio's default also repeats gRPC calls whose node has died.
      retries:
        attempts: 2
        retryOn: connect-failure,refused-stream,reset-before-request
