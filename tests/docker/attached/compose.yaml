services:
  db:
    extends: {file: base.yaml, service: base}
    command: [sh, -c, "trap 'exit 0' TERM; echo says db; touch /dev/shm/up; sleep 9999 & wait"]
    healthcheck: {test: [CMD, test, -e, /dev/shm/up], interval: 2s, retries: 300}
  test:
    extends: {file: base.yaml, service: base}
    command: [sh, -c, "echo >>/runs; echo says run $$(wc -l </runs); exit $$(($$(wc -l </runs) - 1))"]
    depends_on: {db: {condition: service_healthy}}
  report:
    extends: {file: base.yaml, service: base}
    command: echo says report
    profiles: [report]
    depends_on: {test: {condition: service_completed_successfully}}
  silent:
    extends: {file: base.yaml, service: base}
    command: echo says silent
    profiles: [report]
    attach: false
