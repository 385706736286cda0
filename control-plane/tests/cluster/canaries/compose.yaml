# The input of `canaries.rs`, which appends a variable to every string that still loads with one.
# It leaves alone the image `app:v1`, the hosts that end in `.test`, and strings that have a variable.

# The paths that viewers may read, by their end. `*` is the index of a list, or any key.
x-visible:
  names:
    [container_name, user, group_add.*, aliases.*, ports.*.name, interface, grpc.service, disruption.group, security_opt.*, device_ids.*,
     discrete_resource_spec.kind, networks.*.name, volumes.*.name, driver_opts.type, sysctls.*]
  labels and taints of nodes:
    [constraints.*, preferences.*.spread, affinities.*.constraint, spread.*.by, within, tolerations.*.key, tolerations.*.value]
  names of methods and headers:
    [method, hash_by, remove.*, computed_headers.name, forward_auth.request_headers.*, forward_auth.response_headers.*, user_header]
  what every client of the ingress sees: [sticky.cookie, sticky.domain, realm, compress.*.*, cors.*.*]
  images: [image, platform]
  hosts and addresses:
    [hostname, domainname, dns_search.*, dns_opt.*, rewrite.host, redirect.host, server_name, acme.email, acme.directory,
     backup.to, driver_opts.device]
  paths:
    [working_dir, target, source, subpath, tmpfs.*, shared_mounts.*, weight_device.*.path, ingress.*.path, sticky.path, regex]

# A text in the response of a method or path. They show that the search reaches what had to hide something.
x-reached:
  Resources/List: the agent runs
  Resources/Watch: <hidden>
  Cluster/ListEvents: (value hidden)
  Cluster/ListReleases: changed
  Cluster/WatchWorkloads: <hidden>
  Summaries/WatchService: <hidden>
  Summaries/WatchRoutes: gets the requests for
  Summaries/WatchUrl: rewrites the path to
  Summaries/GetRevisionText: <hidden>
  /pods: <hidden>
  /containers/ID/json: hidden
  /metrics: shop

# The keys that the manifest omits.
x-omitted:
  numbers, durations, addresses and fixed words: >-
    allow attachable backend_timeout backoff_limit balance batch bind body_max burst canary cgroup completions
    concurrency condition config count cpu cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset
    create_host_path credentials daily deadline delay deny device_read_bps device_read_iops device_write_bps
    device_write_iops disable drain_timeout effect enable_ipv4 enable_ipv6 endpoint_mode every exclusive
    exempt external failed failure_action failure_threshold gang_min gid gpus hard history hold host_ip hourly indexed
    initial_delay internal interval ipam ipv4_address ipv6_address isolation job keep kubernetes_store last limits
    max-file max-size
    max_age max_attempts max_failure_ratio max_replicas_per_node max_skew max_unavailable mem_limit mem_reservation
    mem_swappiness memory memswap_limit min monitor monthly nocopy oom_kill_disable oom_score_adj order parallelism
    passthrough per_slot percent period pids pids_limit prefer privileged progress_deadline promote
    propagation protocol published pull_policy pull_refresh_after rate rate_limit read_only rebalance recursive replicas
    raw_path request_id
    request_timeout requests requests_per_second required reserve restart restart_policy retries rollback_config rule
    runtime scale shm_size size sleep soft standby start start_interval start_period starting_deadline
    stdin_open stop_grace_period stop_signal storage_opt strategy strip subnet succeeded success_threshold suspend tcp
    timeout trial ttl tty uid ulimits update_config use_api_socket userns_mode uts verify weekly window yearly
    max_concurrency max_error_rate max_latency queue scale_down_after sleep_after follow versions rollback host_access
    body_buffer connect_timeout http_only idle_timeout partitioned retry_statuses retry_timeout same_site secure
    send_timeout transport
  names of other objects: >-
    backends ca certificate class depends_on from gang ipc links mirror network_mode pid policy volumes_from
  read only by the client or the builder, or merged into other keys: >-
    action additional_contexts args attach build cache_from cache_to context develop dockerfile dockerfile_inline
    entitlements env_file extends file format ignore include initial_sync label_file network no_cache no_cache_filter
    platforms profiles project_directory project_paths provenance pull sbom ssh tags watch

x-gantry:
  traefik_labels: true
  traefik_file: {http: {middlewares: {keyed: {headers: {customRequestHeaders: {x-file: value}}}}}}
  traefik_tls: {acme: ops@example.com}

services:
  # The fake agent quotes its command and variables in its status.
  quoted:
    image: app:v1
    command: [serve, --password, value]
    environment: {URL: "db://app:value"}

  # Its second revision waits for a promotion, so the rules of the first are retained.
  web:
    image: app:v1
    entrypoint: /entry --key=value
    command: serve --password value
    environment: [MODE=value]
    labels: {token: value}
    deploy:
      labels: [token=value]
    healthcheck: {test: check --key value}
    post_start:
      - command: [login, value]
        user: app
        working_dir: /srv
        environment: {KEY: value}
    pre_stop:
      - x-gantry:
          http: {port: 80, path: "/stop?key=value", headers: {authorization: value}}
    logging:
      driver: syslog
      options: {tag: value}
    configs: [{source: settings, target: /etc/settings}, token]
    secrets: [{source: password, target: /run/password}]
    x-gantry:
      rollout: {blue_green: {}}
      ingress:
        - host: matched.test
          port: 80
          headers: {x-key: "=${SHARED}"}
        - host: guarded.test
          port: 80
          method: GET
          headers: {x-key: value, x-pattern: "~value"}
          query: {key: value}
        - host: changed.test
          port: 80
          rewrite: {host: inner, path: /bot}
          request_headers: {set: {authorization: Bearer value}, add: {x-key: value}, remove: [x-old]}
          response_headers: {set: {x-key: value}}
          forward_auth:
            url: "http://web/check?key=value"
            sign_in: "https://login.example.com/?key=value"
            request_headers: [cookie]
            response_headers: [x-user]
        - host: computed.test
          priority: 1
          skip_rerouted: true
          computed_headers: {name: x-key, value: value, in: response, append: true}
          rewrites: {regex: "/|old", replacement: /bot, status: 302, reroute: false}
          respond: {status: 200, body: value, content_type: text/plain}
        - host: replaced.test
          port: 80
          rewrite: {regex: "/|old", replacement: /bot}
        - host: prefixed.test
          port: 80
          rewrite: {prefix: /bot}
          error_pages: {service: web, port: 80, path: "/error?key=value"}
          fallback: {service: web, port: 80}
          hsts: max-age=60; preload
        - host: moved.test
          redirect: {scheme: https, host: new.example.com, path: /bot}
        - host: searched.test
          port: 80
          redirect: {regex: "http|old", location: "https://example.com/?key=value"}
        - host: public.example.com
          path: /api
          port: 80
          tls: {acme: {email: ops@example.com, directory: "https://ca.example.com/directory", dns: password, domain: public.example.com}}
          sticky: {cookie: session, path: /api, domain: example.com}
          hash_by: "cookie:session"
          backend_tls: {server_name: inner}
          basic_auth: {secret: password, realm: shop, user_header: x-user}
          compress: {encodings: [gzip], size_min: 1k, types: [text/html], excluded_types: [text/csv]}
          cors: {origins: ["https://app.example.com"], methods: [GET], headers: [x-key], expose: [x-key]}

  # The requests of its rule go to the older service.
  younger:
    image: app:v1
    healthcheck: {test: [CMD, check, value]}
    labels:
      - traefik.http.routers.younger.rule=Host(`traefik.test`) && Header(`x-key`, `${SHARED}`)
      - traefik.http.routers.younger.middlewares=auth,keyed@file,lent,add,forward,prefix
      - traefik.http.middlewares.auth.basicauth.users=ann:{SHA}${SHARED}aaaaaaaaaaaaaaaaaaa=
      - traefik.http.middlewares.add.headers.customrequestheaders.x-key=value
      - traefik.http.middlewares.forward.forwardauth.address=http://web/check?key=value
      - traefik.http.middlewares.prefix.addprefix.prefix=/bot
      - traefik.http.services.younger.loadbalancer.server.port=80
  overridden:
    image: app:v1
    labels: [traefik.http.middlewares.lent.headers.customrequestheaders.x-lent=value]
    x-gantry:
      ingress: {host: matched.test, port: 80, headers: {x-key: "=${SHARED}"}}

  members:
    image: app:v1
    x-gantry:
      disruption: {group: quorum}
      stateful: {role: {exec: [role, value]}, can_stop: [check, value], switchover: [switch, value], member_lost: [tell, value]}

  worker:
    image: app:v1
    x-gantry:
      autoscale: {max: 2, metric: {service: members, exec: [length, value], per_replica: 5}}

  # No node fits it.
  pending:
    image: other:v1
    container_name: pending
    user: app
    group_add: [audio]
    working_dir: /srv
    hostname: host
    domainname: example.com
    dns_search: [example.com]
    dns_opt: [rotate]
    extra_hosts: ["db:192.0.2.1"]
    sysctls: {net.ipv4.tcp_congestion_control: bbr}
    security_opt: [apparmor=profile]
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    devices: [{source: /dev/fuse, target: /dev/fuse, permissions: rw}]
    device_cgroup_rules: ["c 1:3 r"]
    blkio_config: {weight_device: [{path: /dev/sda, weight: 100}]}
    tmpfs: [/scratch]
    platform: linux/amd64
    ports: [{name: web, target: 80, x-gantry: {interface: eth}}]
    networks: {front: {aliases: [www]}}
    volumes:
      - {type: bind, source: /srv/files, target: /files}
      - {type: volume, source: data, target: /data, volume: {subpath: sub}}
      - {type: volume, source: share, target: /share}
      - {type: image, source: "tools:v1", target: /tools, image: {subpath: bin}}
    pre_start:
      - {command: [migrate, value], environment: {KEY: value}}
    deploy:
      placement:
        constraints: [node.labels.disk == ssd]
        preferences: [{spread: node.labels.zone}]
      resources:
        reservations:
          devices: [{driver: cdi, capabilities: ["${NO_CANARY:-gpu}"], device_ids: [example.com/gpu=one]}]
          generic_resources: [{discrete_resource_spec: {kind: gpu, value: 1}}]
    x-gantry:
      init:
        prepare: {image: "app:v1", command: [prepare, value], environment: {KEY: value}}
      sidecars:
        proxy: {image: "app:v1", entrypoint: [proxy, value], labels: {token: value}, shared_mounts: ["scratch:/shared"]}
      shared_volumes: {scratch: {}}
      probes:
        startup: {exec: [check, value]}
        readiness: {http: {port: 80, path: "/ready?key=value", headers: {authorization: value}}}
        liveness: {grpc: {port: 81, service: shop}}
      placement:
        affinities: [{constraint: node.labels.rack == one, weight: 1}]
        spread: [{by: node.labels.room}]
        service_affinity: [{service: web, within: node.labels.zone, weight: 1}]
        tolerations: [{key: gpu, value: large}]

  nightly:
    image: app:v1
    command: [report, value]
    environment: {KEY: value}
    labels: {token: value}
    deploy: {mode: replicated-job, labels: {token: value}}
    x-gantry:
      cron: {schedule: "0 3 1 1 *", time_zone: UTC}

jobs:
  weekly-report:
    image: app:v1
    command: [report, value]
    environment: {KEY: value}
    triggers: {manual: true, schedule: [{cron: "0 3 1 1 *", timezone: UTC, missed_fires: one}]}

networks:
  front: {name: front}
volumes:
  data:
    name: data
    x-gantry:
      backup: {to: "s3:https://s3.example.com/bucket", secret: password, before: dump --key value, after: [resume, value]}
  share:
    driver_opts: {type: cifs, device: //files/share, o: "username=app,password=value"}
configs:
  settings: {content: password value, labels: {token: value}}
  token: {environment: SHARED}
secrets:
  password: {content: value, labels: {token: value}}
