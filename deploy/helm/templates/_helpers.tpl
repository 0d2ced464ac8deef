{{- define "warren.labels" -}}
{app.kubernetes.io/name: warren, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{/* The ports of the further protocols that are turned on. With TLS, they have no others. */}}
{{- define "warren.ports" -}}
ports:
  {{- if and .Values.protocols.stomp .Values.tls.secretName }}
  - {name: stomps, port: 61614, key: stomp.tls_bind}
  - {name: web-stomps, port: 15673, key: stomp.websocket_tls_bind}
  {{- else if .Values.protocols.stomp }}
  - {name: stomp, port: 61613, key: stomp.bind}
  - {name: web-stomp, port: 15674, key: stomp.websocket_bind}
  {{- end }}
  {{- if and .Values.protocols.mqtt .Values.tls.secretName }}
  - {name: mqtts, port: 8883, key: mqtt.tls_bind}
  - {name: web-mqtts, port: 15676, key: mqtt.websocket_tls_bind}
  {{- else if .Values.protocols.mqtt }}
  - {name: mqtt, port: 1883, key: mqtt.bind}
  - {name: web-mqtt, port: 15675, key: mqtt.websocket_bind}
  {{- end }}
{{- end }}

{{/* The keys of warren.toml that the chart sets. */}}
{{- define "warren.settings" -}}
{{- $domain := printf "%s-nodes.%s.svc" .Release.Name .Release.Namespace -}}
management.load_definitions: /run/warren/secret/definitions.json
cluster.name: $(POD_NAME)
cluster.zone: $(POD_ZONE)
cluster.bind: 0.0.0.0:25682
cluster.advertise: $(POD_NAME).{{ $domain }}:25682
cluster.secret_file: /run/warren/secret/cluster-secret
# At most three, so that adding further nodes does not restart the others.
cluster.seeds:
  {{- range until (int (min 3 .Values.replicas)) }}
  - {{ $.Release.Name }}-{{ . }}.{{ $domain }}:25682
  {{- end }}
{{- if .Values.tls.secretName }}
tls.bind: 0.0.0.0:5671
tls.certificate: /run/warren/tls/tls.crt
tls.key: /run/warren/tls/tls.key
management.tls_bind: 0.0.0.0:15671
cluster.client_address: $(POD_NAME).{{ $domain }}:5671
# Unencrypted logins only from within the pod.
listener.bind: 127.0.0.1:5672
management.bind: 127.0.0.1:15672
{{- end }}
{{- range (include "warren.ports" . | fromYaml).ports }}
{{ .key }}: 0.0.0.0:{{ int .port }}
{{- end }}
{{- if .Values.tls.nodesSecretName }}
cluster.tls_ca: /run/warren/nodes-tls/ca.crt
cluster.tls_certificate: /run/warren/nodes-tls/tls.crt
cluster.tls_key: /run/warren/nodes-tls/tls.key
{{- end }}
{{- end }}
