# Three nodes of the shop. They need the Secret "shop": see docs/how-to/deployment/peers.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop-nodes
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      terminationGracePeriodSeconds: 30 # Longer than the longest task.
      serviceAccountName: shop
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shop}
      containers:
        - name: node
          image: shop:1
          ports:
            - {name: http, containerPort: 8400}
            - {name: wire, containerPort: 7400}
          env:
            - name: COTERIE_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: COTERIE_ADVERTISE
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - {name: COTERIE_DATA, value: /var/lib/shop}
            - {name: COTERIE_ENGINE_FILE, value: /etc/shop/engine}
            - {name: COTERIE_CLUSTER_KEY_FILE, value: /etc/shop/cluster-key}
            - {name: COTERIE_HTTP_TOKEN_FILE, value: /etc/shop/http-token}
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 1
            failureThreshold: 3600 # A node that starts during an outage of the engine waits for it.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          # Not /readyz: an outage of the engine would then restart every pod.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: secrets, mountPath: /etc/shop, readOnly: true}
            - {name: data, mountPath: /var/lib/shop}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: shop, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  # The engine keeps eventual and causal maps. This volume holds a node's copy, and the changes that it has
  # yet to deliver, so they outlive a pod during an outage of the engine. An app without such maps needs none.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: {app: shop}
  ports:
    - {name: http, port: 80, targetPort: http, appProtocol: http}
---
apiVersion: v1
kind: Service
metadata:
  name: shop-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: shop}
  ports:
    - {name: wire, port: 7400, targetPort: wire, appProtocol: tcp}
---
# It has no rights. A service mesh knows the nodes by it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shop
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: shop}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop
spec:
  podSelector:
    matchLabels: {app: shop}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: shop}
      ports:
        - port: 7400
    - from:
        - namespaceSelector:
            matchLabels: {shop-client: "true"}
      ports:
        - port: 8400
