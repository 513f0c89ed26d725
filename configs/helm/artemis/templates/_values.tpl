{{/* Refuses values that contradict each other, or that a program would reject and the schema cannot describe. */}}
{{- define "artemis.checkValues" -}}
{{- if not .Values.enabled -}}
  {{- fail "enabled=false works only in a chart that depends on this one, with `condition: artemis.enabled`" -}}
{{- end -}}
{{- if not (or .Values.tokens.access .Values.sync.externalServers) -}}
  {{- fail "tokens.access has no default. Set it to enforce, which requires tokens, or to warn, which lets anyone who can reach the members read and change everything. If you upgrade and have never set it, the members use warn" -}}
{{- end -}}
{{- $owners := dict
  "node_id" "name" "peers" "replicas" "advertise" "advertise" "secret_file" "secretKeys" "data_dir" "storage"
  "listen" "service" "raft_listen" "service" "probe_listen" "service" "auto_rejoin" "storage" "read_replica" "replicas"
  "access" "tokens.access" "anonymous_read" "tokens.anonymousRead" "anonymous_register" "tokens.anonymousRegister"
  "tls_cert_file" "tls" "tls_key_file" "tls" "tls_ca_file" "tls" "tls_members" "tls" "tls_client_certificates" "tls"
  "dns_listen" "dns" "dns_domain" "dns" "dns_allowed" "dns" "xds_listen" "xds" "xds_tls_listen" "xds" "xds_plain_listen" "xds" -}}
{{- range $key, $_ := .Values.settings -}}
  {{- if hasKey $owners $key -}}
    {{- fail (printf "settings.%s: the chart manages this setting; see the value %s" $key (get $owners $key)) -}}
  {{- end -}}
{{- end -}}
{{- range list "app.kubernetes.io/name" "pod-template-hash" "controller-revision-hash" "statefulset.kubernetes.io/pod-name" "apps.kubernetes.io/pod-index" -}}
  {{- if hasKey $.Values.podLabels . -}}
    {{- fail (printf "podLabels cannot set %s: the chart or Kubernetes sets this label, and selects pods by it" .) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.topologySpreadConstraints .Values.sync.externalServers -}}
  {{- fail "topologySpreadConstraints applies to the members, and with sync.externalServers there are none" -}}
{{- end -}}
{{- with .Values.settings.upgrade_hold -}}
  {{- if hasSuffix (printf ":%s" .) (include "artemis.image" $) -}}
    {{- fail (printf "settings.upgrade_hold must name an earlier version than that of the image, which is %s too. To upgrade, change image.tag. To return to %s, use helm rollback" . .) -}}
  {{- end -}}
{{- end -}}
{{- if and (or .Values.xds.withoutClientCertificates .Values.xds.withoutTls) (not (and .Values.xds.enabled .Values.tls.existingSecret)) -}}
  {{- fail "xds.withoutClientCertificates and xds.withoutTls require xds.enabled and tls.existingSecret" -}}
{{- end -}}
{{- if and .Values.dns.enabled (not .Values.dns.allowed) -}}
  {{- fail "dns.enabled requires dns.allowed, the networks that may query" -}}
{{- end -}}
{{- if and .Values.dns.enabled (not (regexMatch "^[A-Za-z0-9_-]{0,63}$" (toString (dig "region" "" .Values.settings)))) -}}
  {{- fail "settings.region must be up to 63 letters, digits, '-' and '_' with dns.enabled, because names contain it" -}}
{{- end -}}
{{- range $key, $service := dict "service" .Values.service "dns.service" .Values.dns.service -}}
  {{- if and $service.externalTrafficPolicy (eq $service.type "ClusterIP") -}}
    {{- fail (printf "%s.externalTrafficPolicy requires %s.type NodePort or LoadBalancer" $key $key) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.backup.existingClaim (not .Values.backup.enabled) -}}
  {{- fail "backup.existingClaim requires backup.enabled" -}}
{{- end -}}
{{- if and (ne .Values.tls.clientCertificates "ignored") (not .Values.tls.existingSecret) -}}
  {{- fail "tls.clientCertificates requires tls.existingSecret" -}}
{{- end -}}
{{- if and .Values.tls.existingSecret (regexMatch "^http://.*:8080/?$" .Values.advertise) -}}
  {{- fail "advertise must begin with https://, because tls.existingSecret turns TLS on for port 8080" -}}
{{- end -}}
{{- with .Values.serviceMonitor.services -}}
  {{- if and .enabled (not $.Values.serviceMonitor.enabled) -}}
    {{- fail "serviceMonitor.services.enabled requires serviceMonitor.enabled" -}}
  {{- else if and .enabled $.Values.sync.externalServers -}}
    {{- fail "serviceMonitor.services scrapes the members, and with sync.externalServers there are none" -}}
  {{- else if and .enabled (eq $.Values.tokens.access "enforce") (not .tokenSecret) (not $.Values.tokens.anonymousRead) -}}
    {{- fail "tokens.access=enforce requires serviceMonitor.services.tokenSecret" -}}
  {{- else if and .enabled (eq $.Values.tls.clientCertificates "required") (not .certSecret) -}}
    {{- fail "tls.clientCertificates=required requires serviceMonitor.services.certSecret" -}}
  {{- else if and .enabled .certSecret (not $.Values.tls.existingSecret) -}}
    {{- fail "serviceMonitor.services.certSecret requires tls.existingSecret" -}}
  {{- end -}}
{{- end -}}
{{- with .Values.sync -}}
  {{- if and (not .enabled) .externalServers -}}
    {{- fail "sync.externalServers requires sync.enabled" -}}
  {{- else if and .enabled (not .cluster) -}}
    {{- fail "sync.enabled requires sync.cluster, a unique name for this Kubernetes cluster" -}}
  {{- else if and .enabled (not .import.namespaces) (not .export.services) -}}
    {{- fail "sync.enabled requires sync.import.namespaces, sync.export.services, or both" -}}
  {{- else if and .enabled .import.all (not .import.namespaces) -}}
    {{- fail "sync.import.all requires sync.import.namespaces" -}}
  {{- else if and .enabled (eq $.Values.tls.clientCertificates "required") (not .certSecret) -}}
    {{- fail "tls.clientCertificates=required requires sync.certSecret" -}}
  {{- end -}}
{{- end -}}
{{- include "artemis.checkSyntax" . -}}
{{- include "artemis.checkPaths" . -}}
{{- include "artemis.checkMemory" . -}}
{{- end -}}

{{- define "artemis.checkSyntax" -}}
{{- $podIp := ternary "2001:db8::1" "192.0.2.1" (eq .Values.ipFamily "IPv6") -}}
{{- $advertise := include "artemis.advertise" . | replace "$(POD_IP)" $podIp -}}
{{- $advertise = $advertise | replace "$(ARTEMIS_NODE_ID)" (printf "%s-0" .Values.name) | replace "$(NAMESPACE)" .Release.Namespace -}}
{{- range list
  (list "advertise" "artemis.advertiseProblem" (list $advertise))
  (list "tokens.anonymousRead" "artemis.networkProblem" .Values.tokens.anonymousRead)
  (list "tokens.anonymousRegister" "artemis.networkProblem" .Values.tokens.anonymousRegister)
  (list "dns.allowed" "artemis.networkProblem" .Values.dns.allowed)
  (list "sync.externalServers" "artemis.urlProblem" .Values.sync.externalServers)
  (list "sync.export.services" "artemis.exportProblem" .Values.sync.export.services) -}}
  {{- $key := first . -}}
  {{- $parser := index . 1 -}}
  {{- range $text := last . -}}
    {{- with include $parser $text }}{{ fail (printf "%s: %q %s" $key $text .) }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- $targets := dict -}}
{{- range .Values.sync.export.services -}}
  {{- $rule := include "artemis.exportRule" . | fromJson -}}
  {{- $target := printf "%s:%d" $rule.name (atoi $rule.port) -}}
  {{- if ne (get $targets $rule.id | default $target) $target -}}
    {{- fail (printf "sync.export.services names %q twice, with different targets" $rule.id) -}}
  {{- end -}}
  {{- $_ := set $targets $rule.id $target -}}
{{- end -}}
{{- end -}}

{{/* The root file system is read-only. Relative paths are below /data. */}}
{{- define "artemis.checkPaths" -}}
{{- $writable := ternary "^/(data|dev|proc|backup)(/|$)" "^/(data|dev|proc)(/|$)" .Values.backup.enabled -}}
{{- range $key, $remedy := dict "backup_dir" "Set backup.enabled for a volume at /backup" "audit_file" "Use - for the pod's log, or a path below /data" -}}
  {{- $path := toString (get $.Values.settings $key) -}}
  {{- if not (regexMatch $writable (clean (ternary $path (printf "/data/%s" $path) (isAbs $path)))) -}}
    {{- fail (printf "settings.%s: %s is on the read-only root file system. %s" $key $path $remedy) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* With 100,000 instances, a node needs up to 430 MB while it installs a snapshot, and each worker 220 MB. */}}
{{- define "artemis.checkMemory" -}}
{{- $readers := atoi (toString (get .Values.settings "readers")) -}}
{{- $limit := get (get (.Values.resources | default dict) "limits" | default dict) "memory" -}}
{{- $needed := add 512 (mul 256 $readers) -}}
{{- if and $readers $limit (lt (float64 (include "artemis.bytes" $limit)) (mulf $needed 1048576)) -}}
  {{- fail (printf "settings.readers=%d requires resources.limits.memory of at least %dMi, not %v: each worker holds a copy of the registry" $readers $needed $limit) -}}
{{- end -}}
{{- end -}}
