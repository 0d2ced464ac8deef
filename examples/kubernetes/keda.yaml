# Scales the deployment "order-worker" with the length of the queue "orders".
apiVersion: v1
kind: Secret
metadata:
  name: warren-keda
stringData:
  host: http://keda:change-me@warren.default.svc:15672/
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: warren
spec:
  secretTargetRef:
    - {parameter: host, name: warren-keda, key: host}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: order-worker
spec:
  scaleTargetRef:
    name: order-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  triggers:
    - type: rabbitmq
      metadata:
        protocol: http
        vhostName: /
        queueName: orders
        mode: QueueLength
        value: "50"
      authenticationRef:
        name: warren
