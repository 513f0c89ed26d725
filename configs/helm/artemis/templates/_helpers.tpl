{{/*
Restores the defaults that are missing from .Values. Helm drops them for an empty section (`dns:`), and with
--reuse-values for everything that the previous chart lacked. Templates cannot read values.yaml, hence the copy.
*/}}
{{- define "artemis.fillDefaults" -}}
{{- include "artemis.fill" (list .Values (.Files.Get "defaults.json" | fromJson)) -}}
{{- end -}}

{{- define "artemis.fill" -}}
{{- $values := first . -}}
{{- /* Not resources, where null is the way to remove a limit. */ -}}
{{- range $key, $default := omit (last .) "resources" -}}
  {{- if kindIs "invalid" (index $values $key) -}}
    {{- $_ := set $values $key $default -}}
  {{- else if kindIs "map" $default -}}
    {{- include "artemis.fill" (list (index $values $key) $default) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The host on which the pods listen. A socket for [::] accepts IPv4 too, but needs a kernel with IPv6. */}}
{{- define "artemis.anyHost" -}}
{{ if eq .Values.ipFamily "IPv6" }}[::]{{ else }}0.0.0.0{{ end }}
{{- end -}}

{{/* The value advertise, with the brackets that an IPv6 address needs in a URL. */}}
{{- define "artemis.advertise" -}}
{{- $default := printf "%s://$(ARTEMIS_NODE_ID).%s-members.$(NAMESPACE).svc:8080" (include "artemis.scheme" .) .Values.name -}}
{{- $url := .Values.advertise | default $default -}}
{{ if eq .Values.ipFamily "IPv6" }}{{ replace "://$(POD_IP)" "://[$(POD_IP)]" $url }}{{ else }}{{ $url }}{{ end }}
{{- end -}}

{{/* The claim template of a volume, from a section with size and className. */}}
{{- define "artemis.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .size }}}
{{- end -}}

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
{{- if not .Values.runAs.assigned }}
runAsUser: {{ int .Values.runAs.user }}
runAsGroup: {{ int .Values.runAs.group }}
fsGroup: {{ int .Values.runAs.group }}
{{- end }}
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
enableServiceLinks: false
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
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{/* podLabels, as further entries of a flow mapping. */}}
{{- define "artemis.morePodLabels" -}}
{{ range $key, $value := .Values.podLabels }}, {{ quote $key }}: {{ quote $value }}{{ end }}
{{- end -}}

{{/* Not empty if a member's volume exists already. */}}
{{- define "artemis.hasClaims" -}}
{{- range $ordinal := until (int .Values.replicas) -}}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $.Values.name $ordinal) }}yes{{ end -}}
{{- end -}}
{{- end -}}
