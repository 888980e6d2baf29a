# Scales the nodes of kubernetes.yaml by the backlog of runs. It needs KEDA, and a Prometheus that scrapes the nodes.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop
spec:
  scaleTargetRef: {kind: StatefulSet, name: shop}
  minReplicaCount: 2 # Not 0: the nodes report the backlog, and fire the timers.
  maxReplicaCount: 10 # Each node needs connections to the engine: see docs/explanations/scale.md.
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown: # A node that leaves hands its runs over, so let them go slowly.
          stabilizationWindowSeconds: 300
          policies:
            - {type: Pods, value: 1, periodSeconds: 60}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # Every node reports the backlog of the whole app, so this takes the maximum, and not the sum.
        # Leave out any queue whose own limit holds it back: more nodes would not help it.
        query: sum(max by (queue) (coterie_workflows_queued{job="shop"})) + sum(coterie_workflow_runs{job="shop"})
        threshold: "100" # One node for each 100 runs that wait or are running.
