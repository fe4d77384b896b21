services:
  app:
    extends: {file: base.yaml, service: base}
    command: sleep 9999
    init: true
    environment: {VERSION: "${VERSION:-1}"}
    volumes:
      - seeded:/srv/seeded
      - ./themes:/srv/seeded/themes:ro
      - {type: volume, source: bare, target: /srv/bare, volume: {nocopy: true}}
      - ./app:/srv/app
      - /srv/app/modules
      - ./missing:/srv/missing
      - ./site.conf:/srv/new/parent/site.conf:ro
      - {type: tmpfs, target: /srv/memory}
    secrets: [password]
    configs: [{source: inline, target: /srv/inline, uid: "1000", gid: "50", mode: 0440}]

volumes: {seeded: , bare: }
secrets: {password: {file: ./password}}
configs: {inline: {content: hello}}
