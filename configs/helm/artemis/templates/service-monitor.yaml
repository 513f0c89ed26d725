{{- include "artemis.fillDefaults" . -}}
{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Values.name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (dict "app.kubernetes.io/name" .Values.name) .Values.serviceMonitor.labels | toJson }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [{{ .Values.name }}, {{ .Values.name }}-kubernetes]}
  endpoints:
    # Only the headless Services have this port, so each pod is scraped once.
    - port: probes
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      {{- with .Values.serviceMonitor.cluster }}
      relabelings:
        - {action: replace, targetLabel: cluster, replacement: {{ quote . }}}
      {{- end }}
    {{- with .Values.serviceMonitor.services }}
    {{- if .enabled }}
    # The port for clients, because the port of the probes takes no tokens.
    - port: http
      path: /metrics/services
      interval: {{ $.Values.serviceMonitor.interval }}
      {{- with .required }}
      params: {required: {{ toJson . }}}
      {{- end }}
      {{- with .tokenSecret }}
      authorization: {credentials: {name: {{ quote . }}, key: token}}
      {{- end }}
      {{- if $.Values.tls.existingSecret }}
      scheme: https
      tlsConfig:
        serverName: {{ $.Values.name }}.{{ $.Release.Namespace }}.svc
        ca: {secret: {name: {{ quote $.Values.tls.existingSecret }}, key: ca.crt}}
        {{- with .certSecret }}
        cert: {secret: {name: {{ quote . }}, key: tls.crt}}
        keySecret: {name: {{ quote . }}, key: tls.key}
        {{- end }}
      {{- end }}
      relabelings:
        # The Service for clients has this port too, and would list each pod again.
        - {action: keep, sourceLabels: [__meta_kubernetes_service_name], regex: {{ $.Values.name }}-members}
        - {action: replace, targetLabel: job, replacement: {{ $.Values.name }}-services}
        {{- with $.Values.serviceMonitor.cluster }}
        - {action: replace, targetLabel: cluster, replacement: {{ quote . }}}
        {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
