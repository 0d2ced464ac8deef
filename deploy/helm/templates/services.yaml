# The address for clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "warren.labels" . }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{ include "warren.labels" . }}
  ports:
    {{- if .Values.tls.secretName }}
    - {name: amqps, port: 5671}
    - {name: https, port: 15671}
    {{- else }}
    - {name: amqp, port: 5672}
    - {name: http, port: 15672}
    {{- end }}
    {{- range (include "warren.ports" . | fromYaml).ports }}
    - {name: {{ .name }}, port: {{ int .port }}}
    {{- end }}
---
# Host names of the single nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "warren.labels" . }}
spec:
  clusterIP: None
  # Nodes must find each other before they are ready for clients.
  publishNotReadyAddresses: true
  selector: {{ include "warren.labels" . }}
  ports:
    - {name: nodes, port: 25682}
    - {name: metrics, port: 15692}
