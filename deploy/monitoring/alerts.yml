# Alerts for one Gantry cluster. Test them with `promtool test rules alerts.test.yml`.
groups:
  - name: gantry-control-plane
    rules:
      - alert: GantryNoQuorum
        expr: max(gantry_raft_has_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The servers have no quorum."
          description: "Replicas keep running, but nothing is rescheduled. Start the missing servers; `gantry cluster status` names them."
      - alert: GantryServerIsolated
        expr: gantry_raft_has_quorum == 0 and on () max(gantry_raft_has_quorum) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.instance }} does not reach the leader."
          description: "Run `gantry doctor`."
      - alert: GantryServerStatesDiffer
        expr: gantry_raft_state_differing_servers > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The states of the servers differ."
          description: "Run `gantry doctor`."
      - alert: GantryServerRepaired
        expr: gantry_raft_repairs > 0
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.instance }} was repaired after {{ $labels.cause }}."
          description: "`gantry doctor` names the directory to review and delete."
      - alert: GantryNoServerScraped
        expr: absent(up{job="gantry-servers"} == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus can scrape no server."
          description: "Check the servers, and whether the token has expired."
      - alert: GantryScrapeFailing
        expr: up{job=~"gantry-servers|gantry-nodes"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: "The target's page in Prometheus shows the error."
      - alert: GantryServerUnreachable
        expr: min by (address) (gantry_raft_member_reachable) == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.address }} does not respond to the leader."
          description: "Another failure may lose the quorum. Start or replace the server."
      - alert: GantryServerLagging
        expr: max by (address) (gantry_raft_member_lag_entries) > 1000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.address }} lags behind the leader."
          description: "Check its disk and network."
      - alert: GantryFrequentElections
        expr: max(changes(gantry_raft_term[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: "The leader changes frequently."
          description: "Check the disks and the network of the servers."
      - alert: GantrySlowCommits
        expr: histogram_quantile(0.99, sum by (le) (rate(gantry_raft_commit_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Commits take longer than a second."
          description: "Check the disks and the network of the servers."
      - alert: GantryApiErrors
        expr: |
          sum(rate(gantry_api_requests_total{code=~"Internal|Unavailable|Unknown|DataLoss|DeadlineExceeded"}[5m]))
          / sum(rate(gantry_api_requests_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 5% of API calls fail."
          description: "See the servers' logs."
      - alert: GantrySchedulingPaused
        expr: max(gantry_scheduler_paused) == 1
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "Nothing is scheduled since the cluster was recovered."
          description: "Run `gantry cluster resume`."
      - alert: GantryBackupTooOld
        expr: time() - max(gantry_backup_last_success_timestamp_seconds) > 48 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The cluster has had no backup for two days."
          description: "Run `gantry cluster backup FILE`, and schedule backups."
      - alert: GantryVolumesAtRisk
        expr: max by (problem) (gantry_volumes_at_risk) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Volumes have the problem {{ $labels.problem }}."
          description: "Run `gantry doctor`."
      - alert: GantryMetricsOmitted
        expr: gantry_metrics_omitted_objects > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} has more objects than it exports."
          description: "Some services, nodes or routes have no series."

  - name: gantry-members
    rules:
      - alert: GantryNodeDown
        expr: max by (node) (gantry_node_ready) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} is down."
          description: "Start its agent, or remove it with `gantry node rm`."
      - alert: GantryNodePressure
        expr: max by (node, condition) (gantry_node_condition{condition=~".*_pressure"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} reports {{ $labels.condition }}."
          description: "It gets no new replicas. Free the resource."
      - alert: GantryNodeNetworkUnavailable
        expr: max by (node) (gantry_node_condition{condition="network_unavailable"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The replicas of node {{ $labels.node }} cannot use the cluster network."
          description: "It gets no new replicas. Run `gantry doctor`."
      - alert: GantryNodeFailing
        expr: max by (node, condition) (gantry_node_condition{condition=~"disk_unwritable|operation_failing"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} reports {{ $labels.condition }}."
          description: "`gantry explain NODE` gives the cause and the remedy."
      - alert: GantryDiskAlmostFull
        expr: gantry_data_dir_available_bytes / gantry_data_dir_size_bytes < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The data directory of {{ $labels.instance }} has less than 10% free."
          description: "Free space on its file system."
      - alert: GantryCertificateExpiring
        expr: |
          (gantry_certificate_expiry_timestamp_seconds - time())
          / (gantry_certificate_expiry_timestamp_seconds - gantry_certificate_start_timestamp_seconds) < 0.15
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than 15% of its lifetime left."
          description: "Members renew with 20% left at the latest; see the member's log. Replace the CA with `gantry cluster ca rotate`."

  - name: gantry-workloads
    rules:
      - alert: GantryReplicasPending
        expr: max(gantry_scheduler_pending_replicas and gantry_raft_is_leader == 1) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Replicas are waiting for a node."
          description: "`gantry ps` lists them, and `gantry explain` shows why."
      - alert: GantryServiceUnavailable
        expr: max by (namespace, service) (gantry_service_available) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} lacks ready replicas."
          description: "Run `gantry explain`."
      - alert: GantryServiceFailed
        expr: max by (namespace, service) (gantry_service_failed) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} has failed."
          description: "Run `gantry explain`."
      - alert: GantryRolloutStuck
        expr: time() - max by (namespace, service) (gantry_rollout_start_timestamp_seconds) > 2 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The rollout of {{ $labels.namespace }}/{{ $labels.service }} has not finished in two hours."
          description: "Run `gantry explain`."
      - alert: GantryContainerRestarting
        expr: max by (namespace, service, container) (increase(gantry_container_restarts_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: "Container {{ $labels.container }} of {{ $labels.namespace }}/{{ $labels.service }} keeps restarting."
          description: "Run `gantry explain` and `gantry logs`."
      - alert: GantryContainerNearMemoryLimit
        expr: |
          max by (namespace, service, container) (
            gantry_container_memory_working_set_bytes / gantry_container_memory_limit_bytes
          ) > 0.95
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Container {{ $labels.container }} of {{ $labels.namespace }}/{{ $labels.service }} uses over 95% of its memory limit."
          description: "Raise the limit before the kernel kills it."
      - alert: GantryIngressErrors
        expr: |
          sum by (namespace, service) (rate(gantry_ingress_requests_total{code="5xx"}[5m]))
          / sum by (namespace, service) (rate(gantry_ingress_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5% of the requests to {{ $labels.namespace }}/{{ $labels.service }} fail."
          description: "Run `gantry ingress stats` and `gantry logs`."
      - alert: GantryIngressCertificateExpiring
        expr: min by (namespace, secret) (gantry_ingress_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate in secret {{ $labels.namespace }}/{{ $labels.secret }} expires within a week."
          description: "Replace it. For ACME, `gantry explain` shows why it is not renewed."
