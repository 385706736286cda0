# Scrapes a Gantry cluster. See docs/reference/operations/monitoring.md.
#
# Replace the addresses with those of your servers. Files are relative to this one.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: gantry-servers
    scheme: https
    authorization: &token
      # Prometheus 2.42 applies this default to scrapes, but not to service discovery.
      type: Bearer
      credentials_file: gantry.token
    tls_config: &server
      ca_file: gantry-ca.pem
      server_name: server.gantry
    # Prometheus merges the lists, so discovery works while any server does.
    http_sd_configs:
      - { url: "https://10.0.0.1:7600/discovery/servers", authorization: *token, tls_config: *server }
      - { url: "https://10.0.0.2:7600/discovery/servers", authorization: *token, tls_config: *server }
      - { url: "https://10.0.0.3:7600/discovery/servers", authorization: *token, tls_config: *server }

  - job_name: gantry-nodes
    scheme: https
    authorization: *token
    tls_config:
      ca_file: gantry-ca.pem
      server_name: agent.gantry
    # A node must not be able to send Prometheus to another host.
    follow_redirects: false
    http_sd_configs:
      - { url: "https://10.0.0.1:7600/discovery/nodes", authorization: *token, tls_config: *server }
      - { url: "https://10.0.0.2:7600/discovery/nodes", authorization: *token, tls_config: *server }
      - { url: "https://10.0.0.3:7600/discovery/nodes", authorization: *token, tls_config: *server }
    relabel_configs:
      - { source_labels: [__meta_gantry_node_name], target_label: node }
