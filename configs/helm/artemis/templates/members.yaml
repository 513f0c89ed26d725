{{- include "artemis.fillDefaults" . -}}
{{- include "artemis.checkValues" . -}}
{{- include "artemis.checkQuorum" . -}}
{{- include "artemis.checkHold" . -}}
{{- if not .Values.sync.externalServers -}}
{{- $name := .Values.name -}}
{{- $pod := include "artemis.memberPod" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  annotations:
    {{- /* Tells the next upgrade whether it restarts the members. */}}
    artemis/pod-template: {{ sha256sum $pod | trunc 16 | quote }}
    {{- with and .Values.admissionPolicy.enabled (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
    {{- /* Tells the admission policy that the checks above have seen this generation. */}}
    artemis/checked: "{{ int .metadata.generation }}/{{ $.Release.Revision }}"
    {{- end }}
spec:
  {{- /* serviceName, podManagementPolicy, selector and volumeClaimTemplates are immutable: a change here would make
  every existing installation impossible to upgrade. */}}
  replicas: {{ int .Values.replicas }}  # as many as ARTEMIS_PEERS names
  serviceName: {{ $name }}-members
  podManagementPolicy: Parallel  # a new cluster forms when all members run
  minReadySeconds: 15  # a new member votes after 10 s; the next pod must not be replaced sooner
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        {{- include "artemis.claim" .Values.storage | nindent 8 }}
    {{- if and .Values.backup.enabled (not .Values.backup.existingClaim) }}
    - metadata: {name: backup}
      spec:
        {{- include "artemis.claim" .Values.backup | nindent 8 }}
    {{- end }}
{{- end }}
