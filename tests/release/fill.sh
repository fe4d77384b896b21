#!/usr/bin/env bash
# Creates resources of all kinds on a host of the lab, with the `blixard` in PATH and in the current folder.
# The cluster needs an address, a default kernel and the image busybox.
#
# This stands for a user's script that was written for the release. Do not adapt it to a later version.
set -eu -o pipefail
trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
small=(--memory 96M --disk 16M)

mkdir -p tiny/bin
echo program >tiny/bin/app
tar -C tiny -cf layer.tar bin
jq -n --arg layer "sha256:$(sha256sum layer.tar | cut -c-64)" '{architecture: "amd64", os: "linux",
    rootfs: {type: "layers", diff_ids: [$layer]},
    config: {Entrypoint: ["/bin/app"], Cmd: ["serve"], Env: ["A=1"], WorkingDir: "/bin", User: "7:8",
        StopSignal: "SIGQUIT", Volumes: {"/rows": {}}, ExposedPorts: {"80/tcp": {}},
        Healthcheck: {Test: ["CMD", "/bin/app"], Retries: 2}}}' >config.json
echo '[{"Config": "config.json", "RepoTags": ["tiny:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf tiny.tar manifest.json config.json layer.tar
blixard image import tiny.tar --name tiny:1
blixard image tag tiny:1 tiny:stable
blixard image tag tiny:1 gone
blixard image rm gone

mkdir -p v2/tiny/blobs v2/tiny/manifests
# publish FILE TYPE: prints its descriptor.
publish() {
    digest=sha256:$(sha256sum "$1" | cut -c-64)
    cp "$1" "v2/tiny/blobs/$digest"
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "%s", "size": %s}' "$2" "$digest" "$(wc -c <"$1")"
}
cat >v2/tiny/manifests/2 <<END
{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
    "config": $(publish config.json config.v1+json), "layers": [$(publish layer.tar layer.v1.tar)]}
END
busybox httpd -p 127.0.0.1:5000
blixard pull 127.0.0.1:5000/tiny:2

blixard node set rig0 --label zone=a --overcommit-cpu 1600 --reserve-memory 128M --cost 7 --accelerator gpu=2
blixard node cordon rig0
blixard node uncordon rig0
blixard cluster limit-down --percent 40 --within 10m
blixard cluster rotate-authority
blixard cluster token create >/dev/null
blixard quota set --vms 20 --vcpus 30 --memory 8G --disk 50G
blixard quota set -p team --vms 3

blixard token create admin --role operator --ttl 876000h >admin.token
blixard token create viewer --role viewer -p default >viewer.token
blixard token create expired --role operator --ttl 1s >expired.token
blixard token create revoked --role operator --ttl 876000h >revoked.token
blixard token rm revoked
echo 'forbid (principal in Role::"viewer", action, resource) when { resource.hasTag("private") };' >private.cedar
blixard policy put private.cedar
blixard policy put -p team --name own private.cedar

printf replaced | blixard secret set password
printf 'first\nvalue' | blixard secret set password
blixard secret rotate-key
printf 'second value' | blixard secret set key
printf 'third value' | blixard secret set -p team key
printf gone | blixard secret set gone
blixard secret rm gone

blixard network create front --subnet 10.99.0.0/24
blixard network allow default front
blixard network create gone
blixard network rm gone
blixard volume create data --size 16M --label kind=rows
blixard volume create unused --size 16M

blixard run -d --wait ready --name web "${small[@]}" -l tier=front -e 'GREETING=grüß "dich"' -w /tmp \
    --secret password --secret key=KEY --secret-signal CONT -v data:/data --cold --cmdline example=1 \
    --network front --ip 10.99.0.9 --publish 8080:80 --hostname www --network-alias site \
    --add-host db:10.99.0.10 --disk-bps 50MB --disk-iops 5000 --net-bps 100Mbit \
    --constraint zone=a --toleration slow --anti-affinity web:node:soft --accelerator gpu=1 --priority 600 \
    --restart on-failure:3 --health-cmd true --health-interval 1h \
    busybox sh -c 'echo serving; exec sleep 100000'
blixard exec web sh -c 'echo rows-of-data >/data/file; echo disk-of-web >/file; sync'
blixard volume snapshot data monday
blixard volume clone data copy
blixard volume grow copy 32M
blixard update web --memory 128M -l changed=yes

blixard run -d --wait ready --name store "${small[@]}" -v copy:/data busybox sleep 100000
blixard snapshot --memory store saved
blixard stop -t 1 store

blixard run -d --wait ready --name first "${small[@]}" -l private=yes --on-node-loss wait busybox sleep 100000
blixard rename first base
blixard exec base sh -c 'echo disk-of-base >/file; sync'
blixard fork base twin
blixard rm -f twin
blixard fork --suspended base sleeper
blixard snapshot base before
blixard stop -t 1 base
blixard restore base before

echo input | blixard run -i -p team --name once "${small[@]}" --secret key busybox cat | grep -x input

blixard run --name nightly "${small[@]}" --schedule '0 3 * * *' --timezone Europe/Berlin --retries 2 \
    --deadline 1h --overlap replace --keep-runs 4 --secret key busybox echo output of the job
# Otherwise the stored data would have a run that is overdue.
blixard job pause nightly
blixard job run --follow nightly
printf '#cloud-config\nhostname: cloud\n' >user-data
blixard run --name cloud --schedule @monthly --user-data user-data --cloud-user anna tiny:stable
blixard job pause cloud

cat >shop.yaml <<'END'
name: shop
vms:
  app:
    image: busybox
    command: [sleep, "100000"]
    replicas: 1
    memory: 96M
    disk: 16M
    stop_grace_period: 1s
    labels: { edition: first }
END
blixard apply -f shop.yaml
sed -i s/first/second/ shop.yaml
blixard apply -f shop.yaml
