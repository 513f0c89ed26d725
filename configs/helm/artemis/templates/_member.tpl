{{/* The pod template of the members. */}}
{{- define "artemis.memberPod" -}}
{{- $name := .Values.name -}}
{{- $tls := .Values.tls -}}
{{- $host := include "artemis.anyHost" . -}}
metadata:
  labels: {app.kubernetes.io/name: {{ $name }}{{ include "artemis.morePodLabels" . }}}
  {{- with .Values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  automountServiceAccountToken: false
  # Time for preStop, to transfer leadership and to finish requests: more than 5 + shutdown_timeout_s + 5.
  terminationGracePeriodSeconds: {{ add 25 (int (dig "shutdown_timeout_s" 5 .Values.settings)) }}
  {{- include "artemis.pod" . | nindent 2 }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    {{- /* Kubernetes accepts a constraint without a selector, but it then counts no pods and has no effect. */}}
    {{- $constraint := deepCopy . }}
    {{- if kindIs "invalid" .labelSelector }}
    {{- $_ := set $constraint "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" $name)) }}
    {{- end }}
    - {{ toJson $constraint }}
    {{- end }}
  {{- end }}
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
      {{- if .Values.maintenance }}
      command: [sh, -c, 'trap "kill \$!; exit 0" TERM; sleep infinity & wait']  # process 1 ignores a signal without a handler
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
        - {name: ARTEMIS_RAFT_LISTEN, value: "{{ $host }}:9080"}
        - {name: ARTEMIS_ADVERTISE, value: {{ include "artemis.advertise" . | quote }}}
        - {name: ARTEMIS_SECRET_FILE, value: "/etc/artemis/{{ join ",/etc/artemis/" .Values.secretKeys }}"}
        {{- /* For the `artemis` command. The pod's own name is in /etc/hosts and in the certificate. */}}
        {{- if $tls.existingSecret }}
        - {name: ARTEMIS_SERVERS, value: "https://$(ARTEMIS_NODE_ID):8080"}
        - {name: ARTEMIS_CACERT, value: /etc/artemis-tls/ca.crt}
        {{- end }}
        {{- if eq $tls.clientCertificates "required" }}
        - {name: ARTEMIS_CERT, value: /etc/artemis-tls/tls.crt}
        - {name: ARTEMIS_KEY, value: /etc/artemis-tls/tls.key}
        {{- end }}
        {{- if eq .Values.tokens.access "enforce" }}
        - {name: ARTEMIS_TOKEN_FILE, value: /data/node/admin-token}
        {{- end }}
        {{- $settings := deepCopy .Values.settings }}
        {{- /* Left out if empty, so that deleting the line after the upgrade restarts no pod. */}}
        {{- if not $settings.upgrade_hold }}{{ $_ := unset $settings "upgrade_hold" }}{{ end }}
        {{- if and (eq (int .Values.replicas) 1) (not (hasKey $settings "bootstrap")) }}
          {{- $_ := set $settings "bootstrap" true }}
        {{- end }}
        {{- if eq .Values.ipFamily "IPv6" }}
          {{- $_ := set $settings "listen" "[::]:8080" }}
          {{- $_ := set $settings "probe_listen" "[::]:8081" }}
        {{- end }}
        {{- if and .Values.backup.enabled (not $settings.backup_dir) }}
          {{- $_ := set $settings "backup_dir" "/backup" }}
        {{- end }}
        {{- $_ := set $settings "access" .Values.tokens.access }}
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
          {{- $_ := set $settings "dns_listen" (printf "%s:8600" $host) }}
          {{- $_ := set $settings "dns_domain" .Values.dns.domain }}
          {{- $_ := set $settings "dns_allowed" .Values.dns.allowed }}
        {{- end }}
        {{- if .Values.xds.enabled }}
          {{- $_ := set $settings "xds_listen" (printf "%s:8502" $host) }}
          {{- if .Values.xds.withoutClientCertificates }}
            {{- $_ := set $settings "xds_tls_listen" (printf "%s:8503" $host) }}
          {{- end }}
          {{- if .Values.xds.withoutTls }}
            {{- $_ := set $settings "xds_plain_listen" (printf "%s:8504" $host) }}
          {{- end }}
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
        {{- if .Values.xds.enabled }}
        - {name: xds, containerPort: 8502}
        {{- if .Values.xds.withoutClientCertificates }}
        - {name: xds-tls, containerPort: 8503}
        {{- end }}
        {{- if .Values.xds.withoutTls }}
        - {name: xds-plain, containerPort: 8504}
        {{- end }}
        {{- end }}
      {{- if not .Values.maintenance }}
      lifecycle:
        preStop:  # keeps serving until every machine has stopped sending new connections here
          exec: {command: [sleep, "5"]}
      startupProbe:
        httpGet: {path: /livez, port: probes}
        periodSeconds: 2
        failureThreshold: 60
      livenessProbe:  # never /readyz: a restart does not bring a quorum back
        httpGet: {path: /livez, port: probes}
        timeoutSeconds: 5
        failureThreshold: 6
      {{- end }}
      readinessProbe:
        httpGet: {path: "/readyz?stale", port: probes}  # without a quorum, DNS and stale reads still work
        periodSeconds: 2
        timeoutSeconds: 2
      # Avoid a CPU limit: a throttled leader loses its leadership.
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      securityContext:
        {{- include "artemis.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- if .Values.backup.enabled }}
        - {name: backup, mountPath: /backup}
        {{- end }}
        - {name: secret, mountPath: /etc/artemis, readOnly: true}
        {{- if $tls.existingSecret }}
        - {name: tls, mountPath: /etc/artemis-tls, readOnly: true}
        {{- end }}
  volumes:
    - name: secret
      secret: {secretName: {{ quote .Values.existingSecret }}, defaultMode: 0440}
    {{- with and .Values.backup.enabled .Values.backup.existingClaim }}
    - name: backup
      persistentVolumeClaim: {claimName: {{ quote . }}}
    {{- end }}
    {{- with $tls.existingSecret }}
    - name: tls
      secret: {secretName: {{ quote . }}, defaultMode: 0440}
    {{- end }}
{{- end -}}
