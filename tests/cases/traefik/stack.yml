version: "3.8"

services:
  traefik:
    image: traefik:v3.7
    command:
      - --providers.swarm=true
      - --providers.swarm.endpoint=unix:///var/run/docker.sock
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.network=edge_public
      - --providers.swarm.refreshSeconds=1
      - --entrypoints.web.address=:80
      - --global.checknewversion=false
    ports:
      - "80:80"
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
    networks:
      - public
    deploy:
      placement:
        constraints:
          - node.role == manager

  web:
    image: nginx
    networks:
      - public
    deploy:
      replicas: 3
      update_config:
        order: start-first
        monitor: 500ms
      labels:
        - traefik.enable=true
        - traefik.swarm.lbswarm=true
        - traefik.http.routers.web.rule=PathPrefix(`/`)
        - traefik.http.services.web.loadbalancer.server.port=80

networks:
  public:
    driver: overlay
