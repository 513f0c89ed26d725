# Prometheus alerts about the cluster. Scrape /metrics of every member: see docs/monitoring.md. Several clusters must differ
# in their job, or in a target label "cluster". service-alerts.yml has the alerts about registered services.
# Each runbook_url is relative to the repository. That page says how to point them to your copy of the manual.
groups:
  - name: artemis
    rules:
      # The jobs that scrape other programs as well as members.
      - record: artemis:job_shared
        expr: >-
          group by (job, cluster) (up == 1 unless on (job, cluster, instance) artemis_node_ready)
          and on (job, cluster) artemis_node_ready
      # The series "up" of the members. A target is a member if it was one within the last day. So are all targets of a job
      # that scrapes only members, or is named "artemis": that covers a member that has never responded at its address.
      # The last clause keeps a member that stays down for longer.
      - record: artemis:member_up
        expr: >-
          (up and on (job, cluster, instance) max_over_time(artemis_node_ready[1d]))
          or (
            (up{job="artemis"} or (up and on (job, cluster) max_over_time(artemis_node_ready[1d])))
            unless on (job, cluster) max_over_time(artemis:job_shared[1d])
          )
          or (up == 0 and on (job, cluster, instance) min_over_time(artemis:member_up[1h]) == 0)

      # The three clauses: no member responds; a cluster's targets have vanished; Prometheus knows no cluster at all, and
      # is not merely one that scrapes the Kubernetes sync.
      - alert: ArtemisClusterDown
        expr: >-
          max by (job, cluster) (artemis:member_up) == 0
          or (
            group by (job, cluster) (max_over_time(artemis_node_ready[1d]))
            unless on (job, cluster) (artemis:member_up or artemis_node_ready)
          )
          or absent(max_over_time(artemis_node_ready[1d]) or artemis:member_up or artemis_kubernetes_ready)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no member of the cluster can be scraped"
          runbook_url: docs/troubleshooting.md#no-member-responds
      - alert: ArtemisNodeDown
        expr: artemis:member_up == 0 or up{job="artemis"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook_url: docs/troubleshooting.md#a-member-is-down-or-not-ready
      - alert: ArtemisNodeNotReady
        expr: artemis_node_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready; /readyz?verbose gives the reason"
          runbook_url: docs/troubleshooting.md#a-member-is-down-or-not-ready
      # A change of leader takes less than a second, but a scrape in it counts until the next one. So "for" must exceed the
      # scrape interval: this is for 30 s or less.
      - alert: ArtemisNoLeader
        expr: max by (job, cluster) (artemis_raft_known_leader) == 0
        for: 40s
        labels: {severity: page}
        annotations:
          summary: "there is no leader, and writes fail"
          runbook_url: docs/troubleshooting.md#there-is-no-leader
      - alert: ArtemisStateDiffers
        expr: artemis_state_quarantined == 1 or artemis_state_differing_peers > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} reports a state that differs from the quorum's"
          runbook_url: docs/troubleshooting.md#a-member-is-behind-or-quarantined
      - alert: ArtemisLinkDown
        expr: artemis_raft_peer_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not connected to {{ $labels.peer }}"
          runbook_url: docs/troubleshooting.md#members-cannot-connect
      - alert: ArtemisStateOld
        expr: artemis_raft_apply_lag_seconds > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the state of {{ $labels.instance }} may be {{ $value }} s stale"
          runbook_url: docs/troubleshooting.md#a-member-is-behind-or-quarantined
      - alert: ArtemisDiskSlow
        expr: histogram_quantile(0.99, rate(artemis_journal_sync_duration_seconds_bucket[5m])) > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} takes {{ $value }} s for a write"
          runbook_url: docs/troubleshooting.md#a-disk-or-link-is-slow
      - alert: ArtemisStalls
        expr: increase(artemis_event_loop_stall_seconds_count[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "the event loop of {{ $labels.instance }} was blocked {{ $value }} times in ten minutes"
          runbook_url: docs/troubleshooting.md#a-member-is-overloaded
      - alert: ArtemisLeaseClockStands
        expr: (artemis_registry_leases > 0 or artemis_sessions > 0) and artemis_lease_clock_age_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "the lease clock is paused, so no lease expires"
          runbook_url: docs/troubleshooting.md#there-is-no-leader
      - alert: ArtemisLeasesEndLate
        expr: histogram_quantile(0.99, rate(artemis_lease_expiry_lateness_seconds_bucket[10m])) > 1
        labels: {severity: warning}
        annotations:
          summary: "leases expire {{ $value }} s late"
          runbook_url: docs/troubleshooting.md#a-member-is-overloaded
      - alert: ArtemisProtection
        expr: artemis_protection_active == 1 or artemis_protection_services > 0
        labels: {severity: warning}
        annotations:
          summary: "too many leases would expire at once, so protection holds them"
          runbook_url: docs/troubleshooting.md#dead-instances-stay-listed
      - alert: ArtemisQuotaNearlyUsed
        expr: artemis_registry_bytes / artemis_registry_bytes_quota > 0.8 or artemis_registry_instances / artemis_registry_instances_quota > 0.8
        labels: {severity: warning}
        annotations:
          summary: "the registry has used more than 80 % of its quota; new instances will be refused"
          runbook_url: docs/troubleshooting.md#a-limit-is-near
      - alert: ArtemisKeyQuotaNearlyUsed
        expr: artemis_key_bytes / artemis_key_bytes_quota > 0.8 or artemis_keys / artemis_keys_quota > 0.8
        labels: {severity: warning}
        annotations:
          summary: "keys have used more than 80 % of their quota; writes that need more will be refused"
          runbook_url: docs/troubleshooting.md#a-limit-is-near
      - alert: ArtemisSessionQuotaNearlyUsed
        expr: artemis_sessions / artemis_sessions_quota > 0.8 or (artemis_lock_holders + artemis_lock_waiters) / artemis_sessions_quota > 0.8
        labels: {severity: warning}
        annotations:
          summary: "sessions or locks have used more than 80 % of quota_sessions; new ones will be refused"
          runbook_url: docs/troubleshooting.md#a-limit-is-near
      - alert: ArtemisClusterLimitNearlyUsed
        # The three alerts above cover the quotas that have a setting.
        expr: artemis_quota_used{quota!~"instances|bytes|keys|key_bytes|sessions"} / artemis_quota_limit > 0.8
        labels: {severity: warning}
        annotations:
          summary: "the cluster has used more than 80 % of its limit of {{ $labels.quota }}; writes that need more will be refused"
          runbook_url: docs/troubleshooting.md#a-limit-is-near
      - alert: ArtemisNoPrimary
        expr: artemis_primaries_vacant > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services have an election but no primary; see artemis primary list"
          runbook_url: docs/troubleshooting.md#a-service-has-no-primary
      - alert: ArtemisUnboundedLock
        expr: artemis_sessions_unbounded_holders > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Consul sessions without a TTL or check hold locks; see /v1/session/list"
          runbook_url: docs/troubleshooting.md#a-lock-is-never-released
      - alert: ArtemisCertificateEnds
        expr: artemis_tls_not_after_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/troubleshooting.md#a-certificate-expires
      - alert: ArtemisTokenExpiring
        expr: min by (job, cluster) (artemis_token_expiry_seconds) - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a token in use expires within a week, or has just expired; see artemis status"
          runbook_url: docs/troubleshooting.md#requests-are-denied
      - alert: ArtemisCredentialsOutdated
        expr: max by (job, cluster, code) (artemis_finding{code=~"jwt-expired|token-rotated"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "clients send credentials that were not renewed ({{ $labels.code }}); see artemis status"
          runbook_url: docs/troubleshooting.md#requests-are-denied
      - alert: ArtemisBackupOld
        expr: artemis_backup_age_seconds > 2 * artemis_backup_interval_seconds
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} wrote its last backup {{ $value | humanizeDuration }} ago"
          runbook_url: docs/troubleshooting.md#backups-fail
      - alert: ArtemisChildProcessDown
        expr: artemis_child_process_up == 0 or increase(artemis_child_process_failures_total[10m]) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.process }} process of {{ $labels.instance }} is down or keeps restarting"
          runbook_url: docs/troubleshooting.md#a-child-process-fails
      - alert: ArtemisTooFewProbers
        expr: artemis_check_probers < artemis_check_probers_required
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "only {{ $value }} members probe, so no health check can fail; is check_networks set on all?"
          runbook_url: docs/troubleshooting.md#health-checks-are-late-or-never-fail
      - alert: ArtemisChecksHeld
        expr: artemis_checks{verdict="held"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} checks are held: too many failed at once, or a member was overloaded"
          runbook_url: docs/troubleshooting.md#dead-instances-stay-listed
      - alert: ArtemisProbesDelayed
        expr: >-
          artemis_check_delay_seconds > 10 or rate(artemis_check_probes_skipped_total[1m]) > 1
          or rate(artemis_check_probes_total{result="none"}[2m]) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot keep up with its health checks"
          runbook_url: docs/troubleshooting.md#health-checks-are-late-or-never-fail
      - alert: ArtemisImportStale
        expr: artemis_import_stale == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the link to region {{ $labels.region }} is stale; see artemis region list"
          runbook_url: docs/troubleshooting.md#a-region-is-stale-or-in-failover
      - alert: ArtemisLongFailover
        expr: artemis_failover_services > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services have been using region {{ $labels.region }} for 15 minutes"
          runbook_url: docs/troubleshooting.md#a-region-is-stale-or-in-failover
      - alert: ArtemisKubernetesSyncProblem
        expr: artemis_kubernetes_problems > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the Kubernetes {{ $labels.direction }} has a problem ({{ $labels.reason }}); /readyz of {{ $labels.instance }} lists it"
          runbook_url: docs/troubleshooting.md#the-kubernetes-sync-has-a-problem
      - alert: ArtemisNoSpareCapacity
        expr: artemis_limit_projected_ratio > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} would use {{ $value | humanizePercentage }} of {{ $labels.setting }} (limit of the {{ $labels.of }}) without another member; see artemis status"
          runbook_url: docs/troubleshooting.md#a-limit-is-near
      - alert: ArtemisFewFilesLeft
        expr: >-
          process_open_fds / process_max_fds > 0.9
          and on (job, cluster, instance) (artemis_node_ready or artemis_kubernetes_ready or artemis_bridge_ready)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used 90 % of its file descriptors"
          runbook_url: docs/troubleshooting.md#a-limit-is-near
      # The findings of artemis status. Several members report the same one.
      - alert: ArtemisServiceLost
        expr: max by (job, cluster, service, exported_service) (artemis_finding{code="service-lost"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "service {{ or $labels.exported_service $labels.service `(see artemis lost)` }} has lost all its instances; see artemis history, or end this with artemis dismiss"
          runbook_url: docs/troubleshooting.md#a-service-is-lost
      - alert: ArtemisLossesDropped
        expr: max by (job, cluster) (artemis_finding{code=~"losses-dropped|more-services-lost"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "too many services were lost to report them all; see artemis lost"
          runbook_url: docs/troubleshooting.md#a-service-is-lost
      # This includes slow and stalled disks and links.
      - alert: ArtemisMemberProblem
        expr: max by (job, cluster, code, member) (artemis_finding{severity=~"critical|error", member!=""})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} has the finding {{ $labels.code }}; see artemis status"
          runbook_url: docs/troubleshooting.md#members
      # Members differ for a while whenever a setting is rolled out.
      - alert: ArtemisSettingsInconsistent
        expr: max by (job, cluster, code) (artemis_finding{code=~"settings-differ|setting-left-over"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a cluster-wide setting does not follow from the members' settings ({{ $labels.code }}); see artemis status"
          runbook_url: docs/troubleshooting.md#the-configuration-needs-attention
      # The other warnings have rules of their own above, except for "certificate-proxy", "insecure" and "upgrade-held", which follow from the settings.
      - alert: ArtemisMemberWarning
        expr: max by (job, cluster, code, member) (artemis_finding{code=~"certificate-rejected|clock-skew|cpu-headroom|history|issuer-keys|membership|secret|upgrade-hold-late"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} has the warning {{ $labels.code }}; see artemis status"
          runbook_url: docs/troubleshooting.md#capacity-and-configuration
