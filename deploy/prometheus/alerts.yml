groups:
  - name: swarm
    rules:
      - alert: SwarmHealthError
        expr: max by (code) (swarm_health_findings{severity="error"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "`swarm status` reports {{ $labels.code }}"}
      - alert: SwarmHealthWarning
        expr: max by (code) (swarm_health_findings{severity="warning"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "`swarm status` reports {{ $labels.code }}"}
      - alert: SwarmNodeSilent
        expr: up{job="swarm"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "swarmd on {{ $labels.instance }} does not answer"}
      - alert: SwarmNodeDown
        expr: max(swarm_manager_nodes{state="down"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} nodes are down: `swarm node ls`"}
      - alert: SwarmNodeNotReady
        expr: swarm_node_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} takes no part in the swarm: `swarm info` there"}
      - alert: SwarmWithoutLeader
        expr: max(swarm_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "the managers have no leader: nothing can be changed"}
      - alert: SwarmManagerSilent
        expr: max(swarm_raft_members{reachable="false"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} managers are silent: `swarm status`"}
      - alert: SwarmServiceShort
        expr: max by (service) (swarm_service_tasks_desired) - max by (service) (swarm_service_tasks_running) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} tasks of {{ $labels.service }} do not run: `swarm why service {{ $labels.service }}`"}
      - alert: SwarmServiceFailing
        expr: max by (service) (increase(swarm_service_failures_total[10m])) > 3
        labels: {severity: warning}
        annotations: {summary: "tasks of {{ $labels.service }} end again and again"}
      - alert: SwarmNetworkFull
        expr: max by (network) (swarm_network_addresses_used / swarm_network_addresses) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "network {{ $labels.network }} has few addresses left"}
      - alert: SwarmNetworkBroken
        expr: swarm_network_faults > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has found a broken path: swarm net check"}
      - alert: SwarmDiskFull
        expr: 1 - swarm_disk_free_bytes / swarm_disk_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "the disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"}
      - alert: SwarmCertificateEnds
        expr: swarm_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} gets no new certificate: its log says why"}
