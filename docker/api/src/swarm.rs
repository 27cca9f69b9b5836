//! Swarm-mode objects: services, tasks, nodes, networks, secrets, configs and the cluster.
