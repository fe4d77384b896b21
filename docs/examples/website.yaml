name: website
services:
  proxy:
    image: traefik:v3
    ports: ["80:80", "443:443"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - certificates:/certificates
    environment:
      TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT: "false"
      TRAEFIK_ENTRYPOINTS_HTTP_ADDRESS: ":80"
      TRAEFIK_ENTRYPOINTS_HTTP_HTTP_REDIRECTIONS_ENTRYPOINT_TO: https
      TRAEFIK_ENTRYPOINTS_HTTPS_ADDRESS: ":443"
      TRAEFIK_ENTRYPOINTS_HTTPS_ASDEFAULT: "true"
      TRAEFIK_ENTRYPOINTS_HTTPS_HTTP_TLS_CERTRESOLVER: acme
      TRAEFIK_CERTIFICATESRESOLVERS_ACME_ACME_EMAIL: admin@${DOMAIN:?}
      TRAEFIK_CERTIFICATESRESOLVERS_ACME_ACME_KEYTYPE: EC256
      TRAEFIK_CERTIFICATESRESOLVERS_ACME_ACME_STORAGE: /certificates/acme.json
      TRAEFIK_CERTIFICATESRESOLVERS_ACME_ACME_HTTPCHALLENGE_ENTRYPOINT: http
    restart: always

  www:
    image: nginx:alpine
    deploy: {replicas: 2}
    healthcheck: &check
      test: wget -qO /dev/null http://127.0.0.1/
      interval: 2s
    labels:
      traefik.enable: "true"
      traefik.http.routers.www.rule: Host(`www.${DOMAIN}`)
      traefik.http.services.www.loadbalancer.server.port: "80"
    restart: always

  shop:
    image: nginx:alpine
    healthcheck: *check
    labels:
      traefik.enable: "true"
      traefik.http.routers.shop.rule: Host(`shop.${DOMAIN}`)
      traefik.http.services.shop.loadbalancer.server.port: "80"
    restart: always

volumes:
  certificates:
