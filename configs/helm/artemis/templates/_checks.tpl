{{/* Refuses values that contradict each other. */}}
{{- define "artemis.checkValues" -}}
{{- $owners := dict
  "node_id" "name" "peers" "replicas" "advertise" "advertise" "secret_file" "existingSecret" "data_dir" "storage"
  "listen" "service" "raft_listen" "service" "probe_listen" "service" "auto_rejoin" "storage" "read_replica" "replicas"
  "access" "tokens.access" "anonymous_read" "tokens.anonymousRead" "anonymous_register" "tokens.anonymousRegister"
  "tls_cert_file" "tls" "tls_key_file" "tls" "tls_ca_file" "tls" "tls_members" "tls" "tls_client_certificates" "tls"
  "dns_listen" "dns" "dns_domain" "dns" "dns_allowed" "dns" -}}
{{- range $key, $_ := .Values.settings -}}
  {{- if hasKey $owners $key -}}
    {{- fail (printf "settings.%s: the chart manages this setting; see the value %s" $key (get $owners $key)) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.dns.enabled (not .Values.dns.allowed) -}}
  {{- fail "dns.enabled requires dns.allowed, the networks that may query" -}}
{{- end -}}
{{- if and (ne .Values.tls.clientCertificates "ignored") (not .Values.tls.existingSecret) -}}
  {{- fail "tls.clientCertificates requires tls.existingSecret" -}}
{{- end -}}
{{- if and .Values.tls.existingSecret (regexMatch "^http://.*:8080/?$" .Values.advertise) -}}
  {{- fail "advertise must begin with https://, because tls.existingSecret turns TLS on for port 8080" -}}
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
{{- end -}}

{{/*
Refuses an upgrade that could cost the quorum. The membership is in the Raft log, which Helm cannot read, so this
compares the values with the StatefulSet and its pods. `helm template` and `helm rollback` do not run these checks.
*/}}
{{- define "artemis.checkQuorum" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Values.name -}}
{{- $wanted := int .Values.replicas -}}
{{- if eq (int .Values.forceRevision) (int .Release.Revision) -}}
{{- else if .Values.sync.externalServers -}}
  {{- if and $live (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $live) .Release.Name) -}}
    {{- fail (printf "sync.externalServers would delete the members of this release. If that is intended, add --set forceRevision=%d" .Release.Revision) -}}
  {{- end -}}
{{- else if $live -}}
  {{- $env := dict -}}
  {{- range $live.spec.template.spec.containers -}}
    {{- if eq .name "artemis" }}{{ range .env }}{{ $_ := set $env .name .value }}{{ end }}{{ end -}}
  {{- end -}}
  {{- /* Not spec.replicas, which `kubectl scale` changes without changing the membership. */ -}}
  {{- $current := len (splitList "," (get $env "ARTEMIS_PEERS")) -}}
  {{- $ready := dict -}}
  {{- range $ordinal := until $current -}}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Values.name $ordinal) -}}
    {{- range dig "status" "conditions" list $pod -}}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) -}}
        {{- $_ := set $ready (toString $ordinal) true -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- $facts := dict "root" . "current" $current "wanted" $wanted "ready" $ready "env" $env -}}
  {{- include "artemis.checkGrowing" $facts -}}
  {{- include "artemis.checkShrinking" $facts -}}
  {{- include "artemis.checkRestarts" $facts -}}
  {{- include "artemis.checkMemberTls" $facts -}}
{{- else -}}
  {{- include "artemis.checkName" . -}}
  {{- $claim := printf "data-%s-%d" .Values.name $wanted -}}
  {{- if and (ne (int .Values.confirmReplicas) $wanted) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) -}}
    {{- fail (printf "the claim %s is left from a cluster with more than %d members. Install with its number of replicas. If that member was removed with `artemis member remove`, add --set confirmReplicas=%d" $claim $wanted $wanted) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Under another name, Helm would delete the members and start an empty cluster. */}}
{{- define "artemis.checkName" -}}
{{- if .Release.IsUpgrade -}}
  {{- range dig "items" list (lookup "apps/v1" "StatefulSet" .Release.Namespace "") -}}
    {{- $isOurs := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name -}}
    {{- if and $isOurs (eq (first .spec.template.spec.containers).name "artemis") -}}
      {{- fail (printf "name cannot change from %s to %s: that would replace the members with an empty cluster. If that is intended, add --set forceRevision=%d" .metadata.name $.Values.name $.Release.Revision) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "artemis.checkGrowing" -}}
{{- $root := .root -}}
{{- $steps := list -}}
{{- $hasOldData := false -}}
{{- range $ordinal := untilStep .current .wanted 1 -}}
  {{- $pod := printf "%s-%d" $root.Values.name $ordinal -}}
  {{- $claim := lookup "v1" "PersistentVolumeClaim" $root.Release.Namespace (printf "data-%s" $pod) -}}
  {{- /* A removed member cannot return with its data. */ -}}
  {{- if and $claim (not $claim.metadata.deletionTimestamp) (not (lookup "v1" "Pod" $root.Release.Namespace $pod)) -}}
    {{- $hasOldData = true -}}
    {{- $steps = append $steps (printf "kubectl -n %s delete pvc data-%s" $root.Release.Namespace $pod) -}}
  {{- end -}}
  {{- $steps = append $steps (printf "%s member add %s %s.%s-members:9080" (include "artemis.command" $root) $pod $pod $root.Values.name) -}}
{{- end -}}
{{- if and $steps (or $hasOldData (ne (int $root.Values.confirmReplicas) .wanted)) -}}
  {{- fail (printf "to grow from %d to %d replicas, first run `artemis member add` for each new pod:\n\n  %s\n\nThen repeat this upgrade with --set confirmReplicas=%d" .current .wanted (join "\n  " $steps) .wanted) -}}
{{- end -}}
{{- end -}}

{{- define "artemis.checkShrinking" -}}
{{- $root := .root -}}
{{- $steps := list -}}
{{- $members := list -}}
{{- range $ordinal := reverse (untilStep .wanted .current 1) -}}
  {{- $pod := printf "%s-%d" $root.Values.name $ordinal -}}
  {{- $steps = append $steps (printf "%s member remove %s" (include "artemis.command" $root) $pod) -}}
  {{- /* A removed member exits, so a pod that is ready is still a member. */ -}}
  {{- if hasKey $.ready (toString $ordinal) }}{{ $members = append $members $pod }}{{ end -}}
{{- end -}}
{{- if and $steps (or $members (ne (int $root.Values.confirmReplicas) .wanted)) -}}
  {{- $still := ternary (printf " Still ready, and so not removed: %s." (join ", " $members)) "" (not (empty $members)) -}}
  {{- fail (printf "to shrink from %d to %d replicas, first run `artemis member remove` for each pod that goes:\n\n  %s\n\nThen repeat this upgrade with --set confirmReplicas=%d.%s" .current .wanted (join "\n  " $steps) .wanted $still) -}}
{{- end -}}
{{- end -}}

{{/*
The controller replaces the pods from the last to the first. It waits for those that it has replaced, but not for the
others, and it ignores the disruption budget. Without a quorum there is nothing to lose, and the upgrade may be the fix.
*/}}
{{- define "artemis.checkRestarts" -}}
{{- $members := int (min .current .wanted) -}}
{{- $tolerated := div (sub $members 1) 2 -}}
{{- $down := list -}}
{{- $blocking := list -}}
{{- range $ordinal := until $members -}}
  {{- if not (hasKey $.ready (toString $ordinal)) -}}
    {{- $down = append $down (printf "%s-%d" $.root.Values.name $ordinal) -}}
  {{- else if ge (len $down) $tolerated -}}
    {{- $blocking = $down -}}
  {{- end -}}
{{- end -}}
{{- if and $blocking (le (len $down) $tolerated) -}}
  {{- fail (printf "not ready: %s. Restarting another member now would cost the quorum. Wait until it is ready, or skip this check once with --set forceRevision=%d" (join ", " $blocking) .root.Release.Revision) -}}
{{- end -}}
{{- end -}}

{{/* Members can connect only if their settings are equal or adjacent steps. */}}
{{- define "artemis.checkMemberTls" -}}
{{- $step := dict "off" 0 "accept" 1 "send" 2 "require" 3 -}}
{{- $from := get .env "ARTEMIS_TLS_MEMBERS" | default "off" -}}
{{- $to := ternary .root.Values.tls.members "off" (not (empty .root.Values.tls.existingSecret)) -}}
{{- $distance := sub (get $step $to) (get $step $from) -}}
{{- if and (gt .current 1) .ready (gt (mul $distance $distance) 1) -}}
  {{- fail (printf "tls.members cannot go from %s to %s at once, because the members could not connect. Change it by one step in each upgrade: off, accept, send, require" $from $to) -}}
{{- end -}}
{{- end -}}
