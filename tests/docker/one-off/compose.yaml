services:
  db:
    extends: {file: base.yaml, service: base}
    command: [sh, -c, "echo rows >/rows/index.html; exec httpd -f -h /rows"]
    init: true
    volumes: ["rows:/rows"]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 2s, retries: 300}
  tool:
    extends: {file: base.yaml, service: base}
    command: [wget, -qO-, "http://db/"]
    profiles: [tools]
    restart: always
    environment: {A: file, B: file}
    ports: ["18081:80"]
    volumes: ["notes:/notes", /scratch]
    depends_on: {db: {condition: service_healthy}}

volumes: {rows: , notes: }
