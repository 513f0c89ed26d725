{{- define "artemis.image" -}}
{{- with .Values.image -}}
{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end -}}
{{- end -}}

{{- define "artemis.scheme" -}}
{{ if .Values.tls.existingSecret }}https{{ else }}http{{ end }}
{{- end -}}

{{/* The URL at which clients in the cluster reach any member that is ready. */}}
{{- define "artemis.url" -}}
{{ include "artemis.scheme" . }}://{{ .Values.name }}.{{ .Release.Namespace }}.svc:8080
{{- end -}}

{{/* A command prefix that runs the `artemis` command in the first pod, with the admin token of that member. */}}
{{- define "artemis.command" -}}
{{- $pod := printf "%s-0" .Values.name -}}
kubectl -n {{ .Release.Namespace }} exec {{ $pod }} -- artemis --token-file /data/node/admin-token
{{- if .Values.tls.existingSecret }} --server https://{{ $pod }}.{{ .Values.name }}-members.{{ .Release.Namespace }}.svc:8080 --cacert /etc/artemis-tls/ca.crt
{{- if eq .Values.tls.clientCertificates "required" }} --cert /etc/artemis-tls/tls.crt --key /etc/artemis-tls/tls.key{{ end }}
{{- end }}
{{- end -}}

{{/* A value as a quoted string in which Kubernetes expands no $(VARIABLE). Helm reads every number as a float. */}}
{{- define "artemis.literal" -}}
{{- $text := toString . -}}
{{- if kindIs "float64" . }}{{ $text = toString (int64 .) }}{{ else if kindIs "slice" . }}{{ $text = join "," . }}{{ end -}}
{{ $text | replace "$" "$$" | quote }}
{{- end -}}

{{- define "artemis.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{- define "artemis.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end -}}

{{/* The fields that the pods of the members and of the sync have in common. */}}
{{- define "artemis.pod" -}}
securityContext:
  {{- include "artemis.podSecurity" . | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}
