# For each alert: a time at which it is silent, and one at which it fires for exactly one object.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - { series: 'gantry_raft_has_quorum{instance="s1"}', values: 1x4 0x10 }
      - { series: 'gantry_raft_has_quorum{instance="s2"}', values: 0x15 }
    alert_rule_test:
      - { alertname: GantryNoQuorum, eval_time: 4m }
      - alertname: GantryNoQuorum
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "The servers have no quorum."
              description: "Replicas keep running, but nothing is rescheduled. Start the missing servers; `gantry cluster status` names them."

  - interval: 1m
    input_series:
      - { series: 'gantry_raft_has_quorum{instance="s1"}', values: 0x20 }
      - { series: 'gantry_raft_has_quorum{instance="s2"}', values: 0x9 1x10 }
    alert_rule_test:
      - { alertname: GantryServerIsolated, eval_time: 9m }
      - alertname: GantryServerIsolated
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, instance: s1 }
            exp_annotations:
              summary: "Server s1 does not reach the leader."
              description: "Run `gantry doctor`."

  - interval: 1m
    input_series:
      - { series: 'up{job="gantry-servers",instance="s1"}', values: 1x4 0x10 }
      - { series: 'up{job="gantry-servers",instance="s2"}', values: 0x15 }
    alert_rule_test:
      - { alertname: GantryNoServerScraped, eval_time: 4m }
      - alertname: GantryNoServerScraped
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Prometheus can scrape no server."
              description: "Check the servers, and whether the token has expired."

  - interval: 1m
    input_series:
      - { series: 'up{job="gantry-nodes",instance="n1"}', values: 0x10 }
      - { series: 'up{job="other",instance="x"}', values: 0x10 }
    alert_rule_test:
      - { alertname: GantryScrapeFailing, eval_time: 4m }
      - alertname: GantryScrapeFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: n1, job: gantry-nodes }
            exp_annotations:
              summary: "Prometheus cannot scrape n1."
              description: "The target's page in Prometheus shows the error."

  - interval: 1m
    input_series:
      - { series: 'gantry_raft_member_reachable{address="s2"}', values: 0x10 }
      - { series: 'gantry_raft_member_reachable{address="s1"}', values: 1x10 }
    alert_rule_test:
      - { alertname: GantryServerUnreachable, eval_time: 2m }
      - alertname: GantryServerUnreachable
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: warning, address: s2 }
            exp_annotations:
              summary: "Server s2 does not respond to the leader."
              description: "Another failure may lose the quorum. Start or replace the server."

  - interval: 1m
    input_series:
      - { series: 'gantry_raft_member_lag_entries{address="s2"}', values: 5000x15 }
      - { series: 'gantry_raft_member_lag_entries{address="s3"}', values: 3x15 }
    alert_rule_test:
      - { alertname: GantryServerLagging, eval_time: 9m }
      - alertname: GantryServerLagging
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, address: s2 }
            exp_annotations:
              summary: "Server s2 lags behind the leader."
              description: "Check its disk and network."

  - interval: 1m
    input_series:
      - { series: 'gantry_raft_term{instance="s1"}', values: 1+1x10 }
    alert_rule_test:
      - { alertname: GantryFrequentElections, eval_time: 3m }
      - alertname: GantryFrequentElections
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The leader changes frequently."
              description: "Check the disks and the network of the servers."

  - interval: 1m
    input_series:
      - { series: 'gantry_raft_commit_duration_seconds_bucket{le="1.0"}', values: 0+10x15 150x20 }
      - { series: 'gantry_raft_commit_duration_seconds_bucket{le="2.5"}', values: 0+10x35 }
      - { series: 'gantry_raft_commit_duration_seconds_bucket{le="+Inf"}', values: 0+10x35 }
    alert_rule_test:
      - { alertname: GantrySlowCommits, eval_time: 15m }
      - alertname: GantrySlowCommits
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Commits take longer than a second."
              description: "Check the disks and the network of the servers."

  - interval: 1m
    input_series:
      - { series: 'gantry_api_requests_total{code="Ok"}', values: 0+10x35 }
      - { series: 'gantry_api_requests_total{code="NotFound"}', values: 0+10x35 }
      - { series: 'gantry_api_requests_total{code="Internal"}', values: 0x15 5+5x20 }
    alert_rule_test:
      - { alertname: GantryApiErrors, eval_time: 15m }
      - alertname: GantryApiErrors
        eval_time: 32m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "More than 5% of API calls fail."
              description: "See the servers' logs."

  - interval: 1m
    input_series:
      - { series: 'gantry_scheduler_paused{instance="s1"}', values: 1x20 }
    alert_rule_test:
      - { alertname: GantrySchedulingPaused, eval_time: 14m }
      - alertname: GantrySchedulingPaused
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Nothing is scheduled since the cluster was recovered."
              description: "Run `gantry cluster resume`."

  - interval: 1m
    input_series:
      - { series: 'gantry_backup_last_success_timestamp_seconds{instance="s1"}', values: -172500x70 }
      - { series: 'gantry_backup_last_success_timestamp_seconds{instance="s2"}', values: -999999x70 }
    alert_rule_test:
      - { alertname: GantryBackupTooOld, eval_time: 64m }
      - alertname: GantryBackupTooOld
        eval_time: 67m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The cluster has had no backup for two days."
              description: "Run `gantry cluster backup FILE`, and schedule backups."

  - interval: 1m
    input_series:
      - { series: 'gantry_volumes_at_risk{instance="s1",problem="backup_failed"}', values: 2x20 }
      - { series: 'gantry_volumes_at_risk{instance="s1",problem="standby_stale"}', values: 0x20 }
    alert_rule_test:
      - { alertname: GantryVolumesAtRisk, eval_time: 14m }
      - alertname: GantryVolumesAtRisk
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, problem: backup_failed }
            exp_annotations:
              summary: "Volumes have the problem backup_failed."
              description: "Run `gantry doctor`."

  - interval: 1m
    input_series:
      - { series: 'gantry_metrics_omitted_objects{instance="s1"}', values: 7x20 }
      - { series: 'gantry_metrics_omitted_objects{instance="s2"}', values: 0x20 }
    alert_rule_test:
      - { alertname: GantryMetricsOmitted, eval_time: 14m }
      - alertname: GantryMetricsOmitted
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: info, instance: s1 }
            exp_annotations:
              summary: "s1 has more objects than it exports."
              description: "Some services, nodes or routes have no series."

  - interval: 1m
    input_series:
      - { series: 'gantry_node_ready{node="n1"}', values: 0x10 }
      - { series: 'gantry_node_ready{node="n2"}', values: 1x10 }
    alert_rule_test:
      - { alertname: GantryNodeDown, eval_time: 1m }
      - alertname: GantryNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, node: n1 }
            exp_annotations:
              summary: "Node n1 is down."
              description: "Start its agent, or remove it with `gantry node rm`."

  - interval: 1m
    input_series:
      - { series: 'gantry_node_condition{node="n1",condition="disk_pressure"}', values: 1x10 }
      - { series: 'gantry_node_condition{node="n2",condition="port_in_use"}', values: 1x10 }
      - { series: 'gantry_node_condition{node="n3",condition="network_unavailable"}', values: 1x10 }
      - { series: 'gantry_node_condition{node="n4",condition="disk_unwritable"}', values: 1x10 }
    alert_rule_test:
      - alertname: GantryNodeFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, node: n4, condition: disk_unwritable }
            exp_annotations:
              summary: "Node n4 reports disk_unwritable."
              description: "`gantry explain NODE` gives the cause and the remedy."
      - { alertname: GantryNodeNetworkUnavailable, eval_time: 4m }
      - alertname: GantryNodeNetworkUnavailable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, node: n3 }
            exp_annotations:
              summary: "The replicas of node n3 cannot use the cluster network."
              description: "It gets no new replicas. Run `gantry doctor`."
      - { alertname: GantryNodePressure, eval_time: 4m }
      - alertname: GantryNodePressure
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, node: n1, condition: disk_pressure }
            exp_annotations:
              summary: "Node n1 reports disk_pressure."
              description: "It gets no new replicas. Free the resource."

  - interval: 1m
    input_series:
      - { series: 'gantry_data_dir_available_bytes{instance="s1"}', values: 50x14 5x15 }
      - { series: 'gantry_data_dir_size_bytes{instance="s1"}', values: 100x30 }
    alert_rule_test:
      - { alertname: GantryDiskAlmostFull, eval_time: 14m }
      - alertname: GantryDiskAlmostFull
        eval_time: 26m
        exp_alerts:
          - exp_labels: { severity: warning, instance: s1 }
            exp_annotations:
              summary: "The data directory of s1 has less than 10% free."
              description: "Free space on its file system."

  - interval: 1m
    input_series:
      - { series: 'gantry_certificate_expiry_timestamp_seconds{instance="s1",certificate="member"}', values: 6000x100 }
      - { series: 'gantry_certificate_start_timestamp_seconds{instance="s1",certificate="member"}', values: 0x100 }
    alert_rule_test:
      - { alertname: GantryCertificateExpiring, eval_time: 86m }
      - alertname: GantryCertificateExpiring
        eval_time: 92m
        exp_alerts:
          - exp_labels: { severity: warning, instance: s1, certificate: member }
            exp_annotations:
              summary: "The member certificate of s1 has less than 15% of its lifetime left."
              description: "Members renew with 20% left at the latest; see the member's log. Replace the CA with `gantry cluster ca rotate`."

  - interval: 1m
    input_series:
      - { series: 'gantry_scheduler_pending_replicas{instance="s1"}', values: 0x19 2x20 }
      - { series: 'gantry_raft_is_leader{instance="s1"}', values: 1x40 }
      - { series: 'gantry_scheduler_pending_replicas{instance="s2"}', values: 9x40 }
      - { series: 'gantry_raft_is_leader{instance="s2"}', values: 0x40 }
    alert_rule_test:
      - { alertname: GantryReplicasPending, eval_time: 19m }
      - alertname: GantryReplicasPending
        eval_time: 36m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Replicas are waiting for a node."
              description: "`gantry ps` lists them, and `gantry explain` shows why."

  - interval: 1m
    input_series:
      - { series: 'gantry_service_available{namespace="shop",service="web"}', values: 0x20 }
      - { series: 'gantry_service_available{namespace="shop",service="db"}', values: 1x20 }
    alert_rule_test:
      - { alertname: GantryServiceUnavailable, eval_time: 14m }
      - alertname: GantryServiceUnavailable
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, service: web }
            exp_annotations:
              summary: "Service shop/web lacks ready replicas."
              description: "Run `gantry explain`."

  - interval: 1m
    input_series:
      - { series: 'gantry_service_failed{namespace="shop",service="web"}', values: 0x4 1x10 }
    alert_rule_test:
      - { alertname: GantryServiceFailed, eval_time: 4m }
      - alertname: GantryServiceFailed
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, service: web }
            exp_annotations:
              summary: "Service shop/web has failed."
              description: "Run `gantry explain`."

  - interval: 1m
    input_series:
      - { series: 'gantry_rollout_start_timestamp_seconds{namespace="shop",service="web"}', values: 60x130 }
    alert_rule_test:
      - { alertname: GantryRolloutStuck, eval_time: 120m }
      - alertname: GantryRolloutStuck
        eval_time: 123m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, service: web }
            exp_annotations:
              summary: "The rollout of shop/web has not finished in two hours."
              description: "Run `gantry explain`."

  - interval: 1m
    input_series:
      - { series: 'gantry_container_restarts_total{namespace="shop",service="web",container="web"}', values: 0x9 1x9 2+1x10 }
    alert_rule_test:
      - { alertname: GantryContainerRestarting, eval_time: 19m }
      - alertname: GantryContainerRestarting
        eval_time: 27m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, service: web, container: web }
            exp_annotations:
              summary: "Container web of shop/web keeps restarting."
              description: "Run `gantry explain` and `gantry logs`."

  - interval: 1m
    input_series:
      - { series: 'gantry_container_memory_working_set_bytes{namespace="shop",service="web",container="web"}', values: 50x19 99x20 }
      - { series: 'gantry_container_memory_limit_bytes{namespace="shop",service="web",container="web"}', values: 100x40 }
    alert_rule_test:
      - { alertname: GantryContainerNearMemoryLimit, eval_time: 19m }
      - alertname: GantryContainerNearMemoryLimit
        eval_time: 36m
        exp_alerts:
          - exp_labels: { severity: info, namespace: shop, service: web, container: web }
            exp_annotations:
              summary: "Container web of shop/web uses over 95% of its memory limit."
              description: "Raise the limit before the kernel kills it."

  - interval: 1m
    input_series:
      - { series: 'gantry_ingress_requests_total{namespace="shop",service="web",code="2xx"}', values: 0+100x30 }
      - { series: 'gantry_ingress_requests_total{namespace="shop",service="web",code="5xx"}', values: 0+1x15 65+50x15 }
    alert_rule_test:
      - { alertname: GantryIngressErrors, eval_time: 15m }
      - alertname: GantryIngressErrors
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, service: web }
            exp_annotations:
              summary: "More than 5% of the requests to shop/web fail."
              description: "Run `gantry ingress stats` and `gantry logs`."

  - interval: 1m
    input_series:
      - { series: 'gantry_ingress_certificate_expiry_timestamp_seconds{namespace="shop",secret="tls"}', values: 86400x70 }
      - { series: 'gantry_ingress_certificate_expiry_timestamp_seconds{namespace="shop",secret="new"}', values: 8640000x70 }
    alert_rule_test:
      - { alertname: GantryIngressCertificateExpiring, eval_time: 59m }
      - alertname: GantryIngressCertificateExpiring
        eval_time: 61m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, secret: tls }
            exp_annotations:
              summary: "The certificate in secret shop/tls expires within a week."
              description: "Replace it. For ACME, `gantry explain` shows why it is not renewed."

  - interval: 1m
    input_series:
      - { series: 'gantry_raft_state_differing_servers{instance="s1"}', values: 0x4 1x10 }
      - { series: 'gantry_raft_repairs{instance="s2",cause="damage"}', values: 0x4 1x10 }
      - { series: 'gantry_raft_repairs{instance="s2",cause="divergence"}', values: 0x15 }
    alert_rule_test:
      - { alertname: GantryServerStatesDiffer, eval_time: 4m }
      - alertname: GantryServerStatesDiffer
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical, instance: s1 }
            exp_annotations:
              summary: "The states of the servers differ."
              description: "Run `gantry doctor`."
      - { alertname: GantryServerRepaired, eval_time: 4m }
      - alertname: GantryServerRepaired
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, instance: s2, cause: damage }
            exp_annotations:
              summary: "Server s2 was repaired after damage."
              description: "`gantry doctor` names the directory to review and delete."
