{{- if not .Values.existingSecret }}
{{- $installed := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
{{- $users := .Values.definitions.users | default list }}
{{- $permissions := .Values.definitions.permissions | default list }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "warren.labels" . }}
data:
  cluster-secret: {{ get $installed "cluster-secret" | default (randAlphaNum 48 | b64enc) | quote }}
  {{- range $name, $user := .Values.users }}
  {{- $key := printf "%s-password" $name }}
  {{- $password := $user.password | default (get $installed $key | b64dec) | default (randAlphaNum 24) }}
  {{- $users = append $users (dict "name" $name "password" $password "tags" ($user.tags | default list)) }}
  {{- range $vhost, $patterns := $user.permissions }}
  {{- $permissions = append $permissions (merge (dict "user" $name "vhost" $vhost) $patterns) }}
  {{- end }}
  {{ $key }}: {{ b64enc $password | quote }}
  {{- end }}
  definitions.json: {{ merge (dict "users" $users "permissions" $permissions) .Values.definitions | toJson | b64enc }}
{{- end }}
