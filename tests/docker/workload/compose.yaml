x-probe: &probe
  command:
    - sh
    - -c
    - |
      trap 'rm /tmp/done; exit 0' TERM
      probe process system >/tmp/seen
      printf 'pid\t%s\n' $$(($$$$ == 1)) >>/tmp/seen
      touch /tmp/done
      sleep 9999 & wait
  healthcheck: {test: [CMD, test, -e, /tmp/done], interval: 2s, retries: 300}

services:
  plain:
    <<: *probe
    extends: {file: base.yaml, service: base}
  tuned:
    <<: *probe
    image: probe
    pull_policy: never
    hostname: box
    domainname: example.test
    user: app
    group_add: ["77"]
    working_dir: /new/folder
    environment: {WORDS: "a b", EMPTY: ""}
    init: true
    read_only: true
    tmpfs: [/tmp, "/scratch:size=1m,mode=700,uid=1000"]
    shm_size: 16m
    ulimits: {nofile: {soft: 2000, hard: 3000}, core: 0}
    sysctls: {net.core.somaxconn: 512}
    cap_drop: [ALL]
    cap_add: [NET_BIND_SERVICE]
    security_opt: ["no-new-privileges:true"]
    oom_score_adj: 100
    extra_hosts: ["other:192.0.2.7"]
    dns_search: [example.test]
    dns_opt: ["ndots:2"]
    networks: {default: {aliases: [second_name]}, back: {}}

networks:
  back:
