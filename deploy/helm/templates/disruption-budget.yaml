apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "warren.labels" . }}
spec:
  # A queue needs two of its three replicas, also in a larger cluster.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "warren.labels" . }}
