# A web application: `blixard apply -f shop.yaml`
name: shop

vms:
  proxy:
    image: nginx:1.27
    ports: ["8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    depends_on: [app]

  app:
    image: ghcr.io/example/shop:1.4
    replicas: 2 # app-1 and app-2; others reach both as `app`
    vcpus: 2
    memory: 1G
    env:
      DATABASE_URL: postgres://shop:secret@db/shop
    health:
      command: wget -qO- http://localhost:8000/health
      interval: 2s
    depends_on:
      db: healthy

  db:
    image: postgres:17
    stop_grace_period: 1m # time to shut down before the VM is killed
    memory: 1G
    env:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: secret
      PGDATA: /var/lib/postgresql/data/files
    volumes: ["shop-data:/var/lib/postgresql/data"]
    health:
      command: pg_isready -U shop
      interval: 1s

volumes:
  shop-data: { size: 20G }
