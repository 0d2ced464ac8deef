{{- $secrets := dict "secret" (.Values.existingSecret | default .Release.Name) }}
{{- with .Values.tls.secretName }}{{ $secrets = set $secrets "tls" . }}{{ end }}
{{- with .Values.tls.nodesSecretName }}{{ $secrets = set $secrets "nodes-tls" . }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "warren.labels" . }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # All seeds must run before the cluster is created.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "warren.labels" . }}
  template:
    metadata:
      labels: {{ include "warren.labels" . }}
      annotations:
        # Restarts the nodes after a change, because they import definitions at the start.
        checksum/definitions: {{ list .Values.users .Values.definitions | toJson | sha256sum | quote }}
        prometheus.io/scrape: "true"
        prometheus.io/port: "15692"
    spec:
      # The time of preStop, and a minute for the node to transfer its leaders and stop.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      # The variables for a service named warren could be mistaken for settings.
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 5672
        fsGroup: 5672
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Only a preference, so that the chart also runs on machines without zones.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ include "warren.labels" . }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ include "warren.labels" . }}
      containers:
        - name: warren
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.Version }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Kubernetes 1.35 and later copy this label from the machine to the pod. Without it the zone is empty.
            - name: POD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- range $key, $value := mergeOverwrite (include "warren.settings" . | fromYaml) .Values.settings }}
            - name: WARREN_{{ $key | replace "." "__" | upper }}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 15692}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # The node is ready after recovery, which can take several minutes. It is alive from the start.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          # An update stops the next pod as soon as the previous one is ready. That node may not be connected or in sync
          # yet, because DNS caches keep its old address for 30 s. Kubernetes 1.33 ignores minReadySeconds here.
          lifecycle:
            preStop:
              exec: {command: [warren, cluster, status, --data-dir, data, --wait, "60"]}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/warren}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /run/warren/{{ $volume }}}
            {{- end }}
      volumes:
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret: {secretName: {{ quote $secret }}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
