apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "warren.labels" . }}
spec:
  # A queue needs two of its three replicas. With five replicas, this leaves room for a failure during maintenance.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "warren.labels" . }}
