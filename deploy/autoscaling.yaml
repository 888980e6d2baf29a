# Scales the workers of kubernetes.yaml from zero. It needs KEDA: see docs/how-to/deployment/autoscaling.md.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: worker}
spec:
  scaleTargetRef: {name: worker}
  minReplicaCount: 0
  maxReplicaCount: 10 # Each worker needs connections to the database: see docs/explanations/scale.md.
  pollingInterval: 10
  triggers:
    - type: postgresql
      metadata:
        connectionFromEnv: AUTOSCALER_DATABASE_URL # Add it to the Secret "mysite".
        targetQueryValue: "4" # As many tasks as one worker runs at a time.
        query: >-
          SELECT (SELECT coalesce(sum(runs), 0) FROM coterie.backlog)
          + (SELECT count(*) FROM coterie_outbox)
