# Prometheus alerts about the registered services. Scrape /metrics/services of every member: see docs/monitoring.md.
# Each runbook_url is relative to the repository, as in alerts.yml.
groups:
  - name: artemis-services
    rules:
      # The members whose state is current. The rules ignore all others.
      - record: artemis:services_current
        expr: artemis_services_state_age_seconds < 10 unless on (job, cluster, instance) up == 0
      # Every member reports every service, so these two merge the members of a cluster.
      - record: artemis:service_instances:max
        expr: >-
          max by (job, cluster, service_id, state) (
            artemis_service_instances and on (job, cluster, instance) artemis:services_current
          )
      - record: artemis:service_serving:max
        expr: >-
          max by (job, cluster, service_id) (
            sum by (job, cluster, instance, service_id) (
              artemis_service_instances{state=~"up|warning|held"} or artemis_service_failover_instances
            )
            and on (job, cluster, instance) artemis:services_current
          )
      # One series for every service, with the label "team" if it has one. The alerts copy that label. They use topk,
      # because two series of one service would fail the whole rule, and members may briefly disagree about an owner.
      - record: artemis:service_team
        expr: >-
          group by (job, cluster, service_id, team) (
            artemis_service_owner and on (job, cluster, instance) artemis:services_current
          )
          or on (job, cluster, service_id) group by (job, cluster, service_id) (artemis:service_instances:max)

      # All causes share one alert, so that an outage stays one page when its failing instances are removed.
      # Restarting them does not end it either: "starting" keeps an open page open. After five minutes without a serving
      # instance it also keeps the timer running, or a crash loop would never page.
      # While no member is current, the last clause keeps the page open, which would otherwise be reported as resolved.
      - alert: ArtemisServiceDown
        expr: >-
          (
            artemis:service_serving:max == 0
            and on (job, cluster, service_id) (
              artemis:service_instances:max{state=~"failing|down"} > 0
              or (artemis_service_lost == 1 and on (job, cluster, instance) artemis:services_current)
              or (artemis_service_interrupted == 1 and on (job, cluster, instance) artemis:services_current)
              or (artemis_service_required == 1 unless on (job, cluster, service_id) artemis:service_instances:max > 0)
              or (
                artemis:service_instances:max{state="starting"} > 0
                and on (job, cluster, service_id) (
                  ALERTS{alertname="ArtemisServiceDown", alertstate="firing"}
                  or (
                    ALERTS{alertname="ArtemisServiceDown"}
                    and on (job, cluster, service_id) artemis:service_serving:max offset 5m
                    and on (job, cluster, service_id) max_over_time(artemis:service_serving:max[5m]) == 0
                  )
                )
              )
            )
          )
          * on (job, cluster, service_id) group_left (team) topk by (job, cluster, service_id) (1, artemis:service_team)
          or (
            max by (job, cluster, service_id, team) (ALERTS{alertname="ArtemisServiceDown", alertstate="firing"})
            and on (job, cluster) up
            unless on (job, cluster) artemis:services_current
          )
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "nothing serves {{ $labels.service_id }}; 'artemis why SERVICE' says since when, and why"
          runbook_url: docs/troubleshooting.md#nothing-serves-a-service
      - alert: ArtemisServiceDegraded
        expr: >-
          (
            sum by (job, cluster, service_id) (artemis:service_instances:max{state=~"failing|down"})
            / sum by (job, cluster, service_id) (artemis:service_instances:max) > 0.5
            and on (job, cluster, service_id) artemis:service_instances:max{state=~"up|warning|held"} > 0
          )
          * on (job, cluster, service_id) group_left (team) topk by (job, cluster, service_id) (1, artemis:service_team)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the instances of {{ $labels.service_id }} are failing or down"
          runbook_url: docs/troubleshooting.md#nothing-serves-a-service
      # The second condition also covers a service that has only a failover, whose instances are all pulled out.
      - alert: ArtemisServicePulledOut
        expr: >-
          (
            artemis:service_serving:max == 0
            and on (job, cluster, service_id) (
              artemis:service_instances:max{state="pulled-out"} > 0
              or (artemis_service_failover_instances and on (job, cluster, instance) artemis:services_current)
            )
            unless on (job, cluster, service_id) artemis:service_instances:max{state="starting"} > 0
            unless on (job, cluster, service_id) ALERTS{alertname="ArtemisServiceDown"}
          )
          * on (job, cluster, service_id) group_left (team) topk by (job, cluster, service_id) (1, artemis:service_team)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "all instances of {{ $labels.service_id }} are pulled out; see 'artemis traffic'"
          runbook_url: docs/troubleshooting.md#nothing-serves-a-service
      - alert: ArtemisServiceStarting
        expr: >-
          (
            artemis:service_serving:max == 0
            and on (job, cluster, service_id) artemis:service_instances:max{state="starting"} > 0
            unless on (job, cluster, service_id) ALERTS{alertname="ArtemisServiceDown"}
          )
          * on (job, cluster, service_id) group_left (team) topk by (job, cluster, service_id) (1, artemis:service_team)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "no instance of {{ $labels.service_id }} has passed its checks yet; see 'artemis checks list'"
          runbook_url: docs/troubleshooting.md#nothing-serves-a-service
      # A service with the policy --always and no instance of its own runs only in other regions, as intended.
      - alert: ArtemisServiceFailedOver
        expr: >-
          (
            max by (job, cluster, service_id) (
              (
                artemis_service_failover_instances{always="false"}
                or (artemis_service_failover_instances and on (job, cluster, service_id) artemis:service_instances:max > 0)
              )
              and on (job, cluster, instance) artemis:services_current
            ) > 0
            unless on (job, cluster, service_id) artemis:service_instances:max{state=~"up|warning|held"} > 0
          )
          * on (job, cluster, service_id) group_left (team) topk by (job, cluster, service_id) (1, artemis:service_team)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "only other regions serve {{ $labels.service_id }}; see 'artemis failover list'"
          runbook_url: docs/troubleshooting.md#a-region-is-stale-or-in-failover
      - alert: ArtemisTeamShareNearlyUsed
        expr: >-
          max by (job, cluster, team, quota) (
            artemis_team_share_used and on (job, cluster, instance) artemis:services_current
          ) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: "team {{ $labels.team }} has used at least 80 % of its share of {{ $labels.quota }}; writes beyond the share are refused"
          runbook_url: docs/troubleshooting.md#a-team-nears-its-share
      - alert: ArtemisServicesOmitted
        expr: max by (job, cluster) (artemis_services_omitted and on (job, cluster, instance) artemis:services_current) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services have no series, because there are too many"
          runbook_url: docs/troubleshooting.md#services-are-not-monitored
      - alert: ArtemisServicesNotMonitored
        expr: >-
          (
            group by (job, cluster) (max_over_time(artemis_services_state_age_seconds[1d]) or up{job="artemis-services"})
            unless on (job, cluster) artemis:services_current
          )
          or absent(max_over_time(artemis_services_state_age_seconds[1d]) or up{job="artemis-services"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "no member with current state can be scraped at /metrics/services, so an outage of a service would page nobody"
          runbook_url: docs/troubleshooting.md#services-are-not-monitored
