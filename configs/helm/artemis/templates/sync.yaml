{{- include "artemis.fillDefaults" . -}}
{{- if .Values.sync.enabled -}}
{{- $sync := .Values.sync -}}
{{- $name := printf "%s-kubernetes" .Values.name -}}
{{- $ca := $sync.caSecret | default .Values.tls.existingSecret -}}
{{- $args := list "--in-cluster" (printf "--cluster=%s" $sync.cluster) -}}
{{- range $sync.externalServers | default (list (include "artemis.url" .)) -}}
  {{- $args = append $args (printf "--server=%s" .) -}}
{{- end -}}
{{- if $sync.tokenSecret }}{{ $args = append $args "--token-file=/etc/artemis-token/token" }}{{ end -}}
{{- if $ca }}{{ $args = append $args "--cacert=/etc/artemis-ca/ca.crt" }}{{ end -}}
{{- if $sync.certSecret -}}
  {{- $args = concat $args (list "--cert=/etc/artemis-cert/tls.crt" "--key=/etc/artemis-cert/tls.key") -}}
{{- end -}}
{{- with $sync.region | default .Values.settings.region }}{{ $args = append $args (printf "--region=%v" .) }}{{ end -}}
{{- if $sync.import.namespaces -}}
  {{- range $sync.import.namespaces }}{{ $args = append $args (printf "--import-namespace=%s" .) }}{{ end -}}
  {{- if $sync.import.all }}{{ $args = append $args "--import-all" }}{{ end -}}
  {{- $args = append $args (printf "--address-family=%s" ($sync.import.addressFamily | default .Values.ipFamily)) -}}
  {{- $args = append $args (printf "--ttl=%d" (int $sync.import.ttlSeconds)) -}}
  {{- $args = append $args (printf "--outage-limit=%d" (int $sync.import.outageLimitSeconds)) -}}
{{- end -}}
{{- if $sync.export.services -}}
  {{- $args = append $args (printf "--export-namespace=%s" ($sync.export.namespace | default .Release.Namespace)) -}}
  {{- range $sync.export.services }}{{ $args = append $args (printf "--export=%s" .) }}{{ end -}}
{{- end -}}
{{- $args = append $args (printf "--probe-listen=%s:8081" (include "artemis.anyHost" .)) -}}
{{- $args = concat $args (list "--log-format=json" (printf "--log-level=%s" $sync.logLevel)) -}}
{{- $secrets := dict "token" $sync.tokenSecret "ca" $ca "cert" $sync.certSecret -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  replicas: {{ int $sync.replicas }}  # the holder of a lock in Artemis is active
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}{{ include "artemis.morePodLabels" . }}}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      {{- include "artemis.pod" . | nindent 6 }}
      # Only preferred, so that a cluster of one machine works. Without pod-template-hash, the old pods of an upgrade
      # would count, and could push the new ones onto one machine.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
          {{- if semverCompare ">=1.27.0-0" .Capabilities.KubeVersion.Version }}
          matchLabelKeys: [pod-template-hash]
          {{- end }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: {{ $name }}}
      containers:
        - name: sync
          image: {{ include "artemis.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [artemis-kubernetes]
          args:
            {{- range $args }}
            - {{ include "artemis.literal" . }}
            {{- end }}
          ports:
            - {name: probes, containerPort: 8081}
          startupProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            timeoutSeconds: 5
          resources:
            {{- toYaml $sync.resources | nindent 12 }}
          securityContext:
            {{- include "artemis.containerSecurity" . | nindent 12 }}
          {{- if compact (values $secrets) }}
          volumeMounts:
            {{- range $volume, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/artemis-{{ $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
      volumes:
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 0440
            {{- if eq $volume "ca" }}
            items: [{key: ca.crt, path: ca.crt}]  # without the members' key, which may be in the same Secret
            {{- end }}
        {{- end }}
        {{- end }}
          {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
# For Prometheus, which needs the metrics most when the sync is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: probes, port: 8081, targetPort: probes}
{{- end }}
