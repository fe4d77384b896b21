# A page on port 8080 and each line on port 7007 pass through the proxy, one replica and the database. Port 8081
# leads straight to the replicas. Only the database and the replicas see the text of the row.
name: shop
vms:
  proxy:
    image: busybox
    constraints: [node=rig0]
    ports: ["8080:80", "7007:7"]
    command: [sh, -c, "nc -ll -p 7 -e nc app 7 & exec nc -ll -p 80 -e nc app 80"]
    health: { tcp: 80, start_interval: 1s, start_period: 5m }
  app:
    image: busybox
    replicas: 3
    service: { drain: DRAINs }
    ports: ["8081:80"]
    health: { http: 80/name, start_interval: 1s, start_period: 5m }
    command:
      - sh
      - -c
      - |
        mkdir -p /www/cgi-bin; cd /www; hostname >name
        printf '#!/bin/sh\necho\nenv\n' >cgi-bin/env
        printf '#!/bin/sh\necho\nwget -qO- db/row | grep -q confidential && echo VERSION\n' >cgi-bin/order
        chmod +x cgi-bin/*
        nc -ll -p 7 -e nc db 7 &
        exec httpd -f
  db:
    image: busybox
    constraints: [node=rig1]
    health: { tcp: 80, start_interval: 1s, start_period: 5m }
    command: [sh, -c, "echo confidential >/row; nc -ll -p 7 -e cat & exec httpd -f -h /"]
