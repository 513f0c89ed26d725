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
  {{- $env := include "artemis.envOf" $live.spec.template | fromJson -}}
  {{- /* Not spec.replicas, which `kubectl scale` changes without changing the membership. */ -}}
  {{- $current := len (splitList "," (get $env "ARTEMIS_PEERS")) -}}
  {{- $ready := dict -}}
  {{- range $ordinal := until $current -}}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Values.name $ordinal) -}}
    {{- range dig "status" "conditions" list $pod -}}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) -}}
        {{- $_ := set $ready (toString $ordinal) $pod -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- $facts := dict "root" . "current" $current "wanted" $wanted "ready" $ready "live" $live -}}
  {{- include "artemis.checkGrowing" $facts -}}
  {{- include "artemis.checkShrinking" $facts -}}
  {{- include "artemis.checkBackupClaims" $facts -}}
  {{- if not .Values.maintenance -}}
    {{- if include "artemis.restartsMembers" $facts }}{{ include "artemis.checkRestarts" $facts }}{{ end -}}
    {{- /* The pods, not their template: an unfinished rollout has not applied its step everywhere. */ -}}
    {{- range $pod := ternary (values $ready) list (gt $current 1) -}}
      {{- include "artemis.checkMemberTls" (dict "root" $ "pod" $pod) -}}
      {{- include "artemis.checkSecrets" (dict "root" $ "pod" $pod) -}}
    {{- end -}}
  {{- end -}}
{{- else -}}
  {{- include "artemis.checkName" . -}}
  {{- if ne (int .Values.confirmReplicas) $wanted }}{{ include "artemis.checkClaims" . }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Removing the hold cannot be undone, so it must not follow from a values file that merely lacks it. */}}
{{- define "artemis.checkHold" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Values.name -}}
{{- if and $live (not .Values.sync.externalServers) (not (hasKey .Values.settings "upgrade_hold")) -}}
  {{- with get (include "artemis.envOf" $live.spec.template | fromJson) "ARTEMIS_UPGRADE_HOLD" -}}
    {{- fail (printf "the members have upgrade_hold = %s, and these values lack it. To keep the hold, add --set settings.upgrade_hold=%s. To finalize the upgrade, which cannot be undone, add --set settings.upgrade_hold=\"\". To return to %s, use helm rollback" . . .) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The variables of a member's pod or pod template, as JSON. */}}
{{- define "artemis.envOf" -}}
{{- $env := dict -}}
{{- range .spec.containers -}}
  {{- if eq .name "artemis" }}{{ range .env }}{{ $_ := set $env .name (.value | default "") }}{{ end }}{{ end -}}
{{- end -}}
{{- toJson $env -}}
{{- end -}}

{{/* Claims outlast `helm uninstall`, and the membership that they hold overrides replicas. */}}
{{- define "artemis.checkClaims" -}}
{{- $wanted := int .Values.replicas -}}
{{- $size := 0 -}}
{{- range $ordinal := until 9 -}}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $.Values.name $ordinal) -}}
    {{- $size = add1 $ordinal -}}
    {{- if ge $ordinal $wanted -}}
      {{- fail (printf "the claim data-%s-%d is left from a cluster with more than %d members. Install with its number of replicas. If that member was removed with `artemis member remove`, add --set confirmReplicas=%d" $.Values.name $ordinal $wanted $wanted) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if and $size (lt $size $wanted) -}}
  {{- fail (printf "the claims up to data-%s-%d are left from a cluster with fewer than %d members, which new pods cannot join. Install with its number of replicas and grow it then, or delete the claims. If it had %d members and lost the other claims, add --set confirmReplicas=%d" .Values.name (sub $size 1) $wanted $wanted $wanted) -}}
{{- end -}}
{{- end -}}

{{- define "artemis.checkBackupClaims" -}}
{{- $has := gt (len .live.spec.volumeClaimTemplates) 1 -}}
{{- $wants := and .root.Values.backup.enabled (not .root.Values.backup.existingClaim) -}}
{{- if and $wants (not $has) -}}
  {{- fail "Kubernetes cannot add a claim for each member to a running installation. Create a ReadWriteMany claim, and set backup.existingClaim" -}}
{{- else if and $has (not $wants) -}}
  {{- fail "Kubernetes cannot take the members' backup claims from a running installation. Keep backup.enabled, without backup.existingClaim" -}}
{{- end -}}
{{- end -}}

{{/* Not empty if the upgrade changes the pod template. That includes undoing `kubectl set image` or `set env`. */}}
{{- define "artemis.restartsMembers" -}}
{{- $text := include "artemis.memberPod" .root -}}
{{- $new := fromYaml $text -}}
{{- $old := .live.spec.template -}}
{{- if or
  (ne (dig "metadata" "annotations" "artemis/pod-template" "" .live) (sha256sum $text | trunc 16))
  (ne (first $old.spec.containers).image (first $new.spec.containers).image)
  (ne (include "artemis.envOf" $old) (include "artemis.envOf" $new)) -}}
  yes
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
{{- $from := get (include "artemis.envOf" .pod | fromJson) "ARTEMIS_TLS_MEMBERS" | default "off" -}}
{{- $to := ternary .root.Values.tls.members "off" (not (empty .root.Values.tls.existingSecret)) -}}
{{- $distance := sub (get $step $to) (get $step $from) -}}
{{- if gt (mul $distance $distance) 1 -}}
  {{- fail (printf "tls.members cannot go from %s to %s at once, because the members could not connect. Change it by one step in each upgrade: off, accept, send, require" $from $to) -}}
{{- end -}}
{{- end -}}

{{/* A new pod and a running one can connect only if each accepts the secret with which the other sends. */}}
{{- define "artemis.checkSecrets" -}}
{{- $root := .root -}}
{{- $oldName := "" -}}
{{- range .pod.spec.volumes }}{{ if eq .name "secret" }}{{ $oldName = .secret.secretName }}{{ end }}{{ end -}}
{{- $oldKeys := get (include "artemis.envOf" .pod | fromJson) "ARTEMIS_SECRET_FILE" | replace "/etc/artemis/" "" | splitList "," -}}
{{- $newName := $root.Values.existingSecret -}}
{{- $newKeys := $root.Values.secretKeys -}}
{{- if ne (toJson (list $oldName $oldKeys)) (toJson (list $newName $newKeys)) -}}
  {{- $oldData := dig "data" dict (lookup "v1" "Secret" $root.Release.Namespace $oldName) -}}
  {{- $newData := dig "data" dict (lookup "v1" "Secret" $root.Release.Namespace $newName) -}}
  {{- $old := list -}}
  {{- $new := list -}}
  {{- range $oldKeys }}{{ $old = append $old (regexReplaceAll `[\r\n]+$` (b64dec (get $oldData .)) "") }}{{ end -}}
  {{- range $newKeys -}}
    {{- $secret := regexReplaceAll `[\r\n]+$` (b64dec (get $newData .)) "" -}}
    {{- if lt (len $secret) 16 -}}
      {{- fail (printf "secretKeys: the Secret %s has no key %s with at least 16 bytes. Add it first" $newName .) -}}
    {{- end -}}
    {{- $new = append $new $secret -}}
  {{- end -}}
  {{- if not (and (has (first $new) $old) (has (first $old) $new)) -}}
    {{- fail (printf "the new pods could not connect to %s, which has secretKeys [%s] of the Secret %s. Rotate the secret in three upgrades, and wait for each rollout: [old, new], [new, old], [new]. To skip this check once, add --set forceRevision=%d" .pod.metadata.name (join ", " $oldKeys) $oldName $root.Release.Revision) -}}
  {{- end -}}
{{- end -}}
{{- end -}}
