groups:
  - name: swarm
    rules:
      - alert: SwarmHealthError
        expr: max by (code) (swarm_health_findings{severity="error"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster reports the error {{ $labels.code }}. Run `swarm status` on a manager."}
      - alert: SwarmHealthWarning
        expr: max by (code) (swarm_health_findings{severity="warning"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "The cluster reports the warning {{ $labels.code }}. Run `swarm status` on a manager."}
      - alert: SwarmNodeSilent
        expr: up{job="swarm"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Prometheus cannot scrape swarmd on {{ $labels.instance }}. Run `ssh root@NODE systemctl status swarmd`."}
      - alert: SwarmNodeDown
        expr: max(swarm_manager_nodes{state="down"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} node(s) are down. Run `swarm status` on a manager."}
      - alert: SwarmNodeNotReady
        expr: swarm_node_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.instance }} is not ready. Run `ssh root@NODE swarm info`."}
      - alert: SwarmWithoutLeader
        expr: max(swarm_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "The managers have no leader, so the cluster accepts no changes. Run `swarm status` on a manager."}
      - alert: SwarmManagerSilent
        expr: max(swarm_raft_members{reachable="false"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} manager(s) are unreachable. Run `swarm status` on a manager."}
      - alert: SwarmServiceShort
        expr: max by (service) (swarm_service_tasks_desired) - max by (service) (swarm_service_tasks_running) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Service {{ $labels.service }} is missing {{ $value }} task(s). Run `swarm why service {{ $labels.service }}`."}
      - alert: SwarmServiceFailing
        expr: max by (service) (increase(swarm_service_failures_total[10m])) > 3
        labels: {severity: warning}
        annotations: {summary: "More than 3 tasks of service {{ $labels.service }} failed in 10 minutes. Run `swarm why service {{ $labels.service }}`."}
      - alert: SwarmNetworkFull
        expr: max by (network) (swarm_network_addresses_used / swarm_network_addresses) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Network {{ $labels.network }} uses more than 80% of its addresses. Run `swarm network update --subnet-add auto {{ $labels.network }}`."}
      - alert: SwarmNetworkBroken
        expr: swarm_network_faults > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.instance }} reports a network fault. Run `swarm net check` on a manager."}
      - alert: SwarmDiskFull
        expr: 1 - swarm_disk_free_bytes / swarm_disk_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The data disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full. Run `swarm status` to see what uses the space."}
      - alert: SwarmCertificateEnds
        expr: swarm_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "The node certificate of {{ $labels.instance }} expires within 7 days. Look for renewal errors in `ssh root@NODE journalctl -u swarmd`."}
      - alert: SwarmRouteErrors
        expr: sum by (service) (rate(swarm_https_requests_total{status="5xx",service!=""}[5m])) / sum by (service) (rate(swarm_https_requests_total[5m])) > 0.05 and sum by (service) (increase(swarm_https_requests_total{status="5xx"}[5m])) >= 10
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $value | humanizePercentage }} of the requests to service {{ $labels.service }} get a server error. Run `swarm route logs --status 5xx --tail 20`."}
      - alert: SwarmProxyConnectionsHigh
        expr: swarm_https_connections > 8000
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The HTTPS proxy of {{ $labels.instance }} has {{ $value }} of at most 10,000 connections. Spread the visitors over more nodes."}
      - alert: SwarmAccessLogIncomplete
        expr: increase(swarm_https_dropped_log_lines_total[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: "The HTTPS proxy of {{ $labels.instance }} cannot write all of its access log. Check whether the data disk is full or slow."}
