{{- include "artemis.fillDefaults" . -}}
{{- if not .Values.sync.externalServers -}}
{{- $name := .Values.name -}}
# For clients: reaches any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  {{- with .Values.service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    {{- if .Values.xds.enabled }}
    - {name: xds, port: 8502, targetPort: xds}
    {{- if .Values.xds.withoutClientCertificates }}
    - {name: xds-tls, port: 8503, targetPort: xds-tls}
    {{- end }}
    {{- if .Values.xds.withoutTls }}
    - {name: xds-plain, port: 8504, targetPort: xds-plain}
    {{- end }}
    {{- end }}
---
# Gives each member a DNS name, by which the members find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: raft, port: 9080, targetPort: raft}
    - {name: probes, port: 8081, targetPort: probes}
{{- if .Values.dns.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-dns
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  {{- with .Values.dns.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.dns.service.type }}
  {{- with .Values.dns.service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  {{- with .Values.dns.service.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
{{- end }}
---
# Draining machines evicts one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
{{- end }}
