{{- include "artemis.checkValues" . -}}
{{- include "artemis.checkQuorum" . -}}
{{- if not .Values.sync.externalServers -}}
{{- $name := .Values.name -}}
{{- $tls := .Values.tls -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  {{- with and .Values.admissionPolicy.enabled (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
  {{- /* Tells the admission policy that the checks above have seen this generation. */}}
  annotations: {artemis/checked: "{{ int .metadata.generation }}/{{ $.Release.Revision }}"}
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
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # Time to transfer leadership and finish requests: more than shutdown_timeout_s + 5.
      terminationGracePeriodSeconds: {{ add 25 (int (dig "shutdown_timeout_s" 5 .Values.settings)) }}
      {{- include "artemis.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: {{ $name }}}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: {{ $name }}}
          {{- end }}
      containers:
        - name: artemis
          image: {{ include "artemis.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          env:
            - name: ARTEMIS_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            {{- if contains "$(POD_IP)" .Values.advertise }}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
            - name: ARTEMIS_PEERS
              value: >-
                {{- range $ordinal := until (int .Values.replicas) }}
                {{- if $ordinal }},{{ end }}
                {{ $name }}-{{ $ordinal }}={{ $name }}-{{ $ordinal }}.{{ $name }}-members:9080
                {{- end }}
            - {name: ARTEMIS_AUTO_REJOIN, value: "true"}  # a pod that returns with an empty volume copies the state
            - {name: ARTEMIS_RAFT_LISTEN, value: "0.0.0.0:9080"}
            {{- $advertise := printf "%s://$(ARTEMIS_NODE_ID).%s-members.$(NAMESPACE).svc:8080" (include "artemis.scheme" .) $name }}
            - {name: ARTEMIS_ADVERTISE, value: {{ .Values.advertise | default $advertise | quote }}}
            - {name: ARTEMIS_SECRET_FILE, value: /etc/artemis/secret}
            {{- $settings := deepCopy .Values.settings }}
            {{- if ne .Values.tokens.access "warn" }}
              {{- $_ := set $settings "access" .Values.tokens.access }}
            {{- end }}
            {{- with .Values.tokens.anonymousRead }}{{ $_ := set $settings "anonymous_read" . }}{{ end }}
            {{- with .Values.tokens.anonymousRegister }}{{ $_ := set $settings "anonymous_register" . }}{{ end }}
            {{- if $tls.existingSecret }}
              {{- $_ := set $settings "tls_cert_file" "/etc/artemis-tls/tls.crt" }}
              {{- $_ := set $settings "tls_key_file" "/etc/artemis-tls/tls.key" }}
              {{- $_ := set $settings "tls_ca_file" "/etc/artemis-tls/ca.crt" }}
              {{- $_ := set $settings "tls_members" $tls.members }}
              {{- $_ := set $settings "tls_client_certificates" $tls.clientCertificates }}
            {{- end }}
            {{- if .Values.dns.enabled }}
              {{- $_ := set $settings "dns_listen" "0.0.0.0:8600" }}
              {{- $_ := set $settings "dns_domain" .Values.dns.domain }}
              {{- $_ := set $settings "dns_allowed" .Values.dns.allowed }}
            {{- end }}
            {{- range $key, $value := $settings }}
            - {name: ARTEMIS_{{ upper $key }}, value: {{ include "artemis.literal" $value }}}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: probes, containerPort: 8081}
            - {name: raft, containerPort: 9080}
            {{- if .Values.dns.enabled }}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600, protocol: TCP}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:  # never /readyz: a restart does not bring a quorum back
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 2
            timeoutSeconds: 2
          # Avoid a CPU limit: a throttled leader loses its leadership.
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "artemis.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/artemis, readOnly: true}
            {{- if $tls.existingSecret }}
            - {name: tls, mountPath: /etc/artemis-tls, readOnly: true}
            {{- end }}
      volumes:
        - name: secret
          secret: {secretName: {{ quote .Values.existingSecret }}, defaultMode: 0440}
        {{- with $tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
{{- end }}
