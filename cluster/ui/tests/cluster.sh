#!/bin/sh
# Gives the lab's cluster something for each view. Runs on its first host.
set -eu
for host in rig0 rig1 rig2; do
    ssh $host 'printf "[metrics]\nhistory-interval-ms = 1000\n" >>/etc/blixard/node.toml; blixard config reload'
done
for name in shop/storefront:2.4 postgres:17 redis:8; do blixard image tag busybox $name; done
blixard backup target add nas /mnt/nas
blixard backup key >/dev/null
export BLIXARD_PROJECT=shop
blixard quota set --vms 20 --memory 4G
printf hunter2 | blixard secret set db-password
cat >/tmp/storefront.yaml <<'X'
name: storefront
services:
  web:
    image: shop/storefront:2.4
    mem_limit: 128m
    ports: ["8081:80"]
    labels: {tier: front}
    command: [sh, -c, "trap exit TERM; while sleep 2; do head -c $$((RANDOM * 20)) /dev/urandom >/cache; sync; echo GET /cart 200; done"]
X
blixard compose -f /tmp/storefront.yaml up -d
blixard service create --network storefront --selector tier=front front
blixard network create --internal backend
blixard create --name db -m 512M --vcpus 2 -v orders:/var/lib/postgresql --secret db-password postgres:17
for name in cache-1 cache-2 search worker-1 worker-2 worker-3; do blixard create --name $name -m 128M redis:8; done
blixard run -d --name mailer -m 128M shop/storefront:2.4 sh -c 'echo no route to the mail server; exit 1' || :
blixard run --name report --schedule '0 3 * * *' -m 128M shop/storefront:2.4 date
echo 'forbid (principal, action == Action::"vm:exec", resource == Vm::"shop/db");' >/tmp/no-shell.cedar
blixard policy put /tmp/no-shell.cedar
blixard backup create vm:storefront-web-1
blixard token create --role user -p shop --ttl 30d deploy
