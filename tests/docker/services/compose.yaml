x-server: &server
  extends: {file: base.yaml, service: base}
  command: [sh, -c, "trap 'exit 0' TERM; trap 'exit 9' USR1; echo says up; touch /dev/shm/up; sleep 9999 & wait"]
  healthcheck: {test: [CMD, test, -e, /dev/shm/up], interval: 2s, retries: 300}

services:
  web:
    <<: *server
    environment: {VERSION: "${VERSION:-1}"}
    depends_on: {db: {condition: service_healthy, restart: true}}
  db:
    <<: *server
    ports: ["18080:80", "127.0.0.1:18054:53/udp"]
    volumes: ["rows:/rows"]
  admin:
    <<: *server
    profiles: [tools]

volumes: {rows: }
