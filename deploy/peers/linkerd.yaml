# What Linkerd needs besides kubernetes.yaml. An API server has accepted it, but it has never run in a mesh:
# see docs/how-to/services/proxies.md.
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata:
  name: shop-wire
spec:
  podSelector:
    matchLabels: {app: shop}
  port: wire
  proxyProtocol: opaque
---
# Only nodes may open peer connections, and only with mutual TLS. With tls = "mesh", nothing else keeps plain text out.
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata:
  name: shop-wire
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: shop-wire}
  requiredAuthenticationRefs:
    - {kind: ServiceAccount, name: shop}
---
# Linkerd's proxies call each other at a port of their own, which the policy in kubernetes.yaml would close.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop-linkerd
spec:
  podSelector:
    matchLabels: {app: shop}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: shop}
        - namespaceSelector:
            matchLabels: {shop-client: "true"}
      ports:
        - port: 4143
