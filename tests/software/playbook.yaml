# The tasks of ansible_core.py. Each write is repeated, and must then change nothing.
- hosts: localhost
  gather_facts: false
  tasks:
    - kubernetes.core.k8s:
        wait: true
        apply: true
        definition:
          apiVersion: apps/v1
          kind: Deployment
          metadata: {name: ansible, namespace: default}
          spec:
            selector: {matchLabels: {app: ansible}}
            template:
              metadata: {labels: {app: ansible}}
              spec: {containers: [{name: main, image: "base:1", command: [tini, --, sh, -c, "echo started; sleep infinity"]}]}
      loop: [true, false]
      register: result
      failed_when: result.changed != item
    - kubernetes.core.k8s_scale: {api_version: apps/v1, kind: Deployment, name: ansible, namespace: default, replicas: 2, wait_timeout: 120}
      loop: [true, false]
      register: result
      failed_when: result.changed != item
    - kubernetes.core.k8s_info: {kind: Pod, namespace: default, label_selectors: [app=ansible]}
      register: pods
      failed_when: pods.resources | length != 2
    - set_fact: {pod: "{{ pods.resources[0] }}"}
    - kubernetes.core.k8s_log: {name: "{{ pod.metadata.name }}", namespace: default}
      register: result
      failed_when: result.log_lines[0] != "started"
    - kubernetes.core.k8s_cp: {pod: "{{ pod.metadata.name }}", namespace: default, remote_path: /tmp/copied, content: copied}
    - kubernetes.core.k8s_exec: {pod: "{{ pod.metadata.name }}", namespace: default, command: cat /tmp/copied}
      register: result
      failed_when: result.stdout != "copied"
    - kubernetes.core.k8s_drain: {name: "{{ pod.spec.nodeName }}", delete_options: {wait_timeout: 120}}
    - kubernetes.core.k8s: {state: absent, api_version: apps/v1, kind: Deployment, name: ansible, namespace: default, wait: true}
