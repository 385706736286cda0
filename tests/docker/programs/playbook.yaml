# With `-e cleanup=true`, removes everything afterwards.
- hosts: localhost
  gather_facts: false
  collections: [community.docker]
  tasks:
    - docker_host_info: {containers: true, images: true, networks: true, volumes: true}
    - docker_network: {name: back, labels: {a: "1"}}
    - docker_volume: {name: data, labels: {a: "1"}}
    - docker_image: {name: busybox, repository: "app:1", source: local}
    - docker_container:
        name: web
        image: app:1
        command: [httpd, -f, -h, /www]
        state: healthy
        healthcheck: {test: [CMD, "true"], interval: 200ms}
        env: {A: "1"}
        labels: {a: "1"}
        networks: [{name: back, aliases: [site]}]
        published_ports: ["8080:80"]
        volumes: ["data:/www"]
        mounts: [{type: tmpfs, target: /scratch}]
        capabilities: [NET_ADMIN]
        etc_hosts: {other: 192.0.2.1}
        memory: 64M
        cpus: 0.5
        restart_policy: unless-stopped
        stop_signal: SIGKILL
        ulimits: ["nofile:1000:2000"]
    - docker_container_copy_into: {container: web, content: hello, container_path: /www/index.html, mode: 0644, owner_id: 0, group_id: 0}
    - docker_container_exec: {container: web, argv: [sh, -c, "cat; wget -qO- site"], stdin: input}
      register: result
      changed_when: false
      failed_when: result.stdout_lines != ["input", "hello"]
    - when: cleanup | default(false)
      block:
        - docker_container: {name: web, state: absent}
          changed_when: false
        - docker_prune: {networks: true, volumes: true, volumes_filters: {all: true}}
          changed_when: false
