# shellcheck shell=sh
# Starts a gateway on this host of a lab, and points the SDKs at it. Source it with the name of an installation
# of tests/e2b.sh in $sdk.
[ -e /etc/rig/segment ] || { echo "this runs only on a host of a lab" >&2 && exit 2; }

tools=/opt/source/target/e2b
export PATH="$tools/runtime/bin:$PATH" PYTHONPATH="$tools/${sdk:?}/python" PYTHONDONTWRITEBYTECODE=1
export E2B_API_URL=http://127.0.0.1:7450 E2B_SANDBOX_URL=http://127.0.0.1:7450 E2B_DOMAIN=sandbox.localhost

# On a single host, the first token needs the node's port.
ss -Hltn 'sport = 7440' | grep -q . || blixard cluster init --address=10.77.0.1:7440 --trusted-network >/dev/null
E2B_API_KEY=$(blixard token create --replace --role user --project default sdk)
export E2B_API_KEY

cat >/etc/blixard/sandbox.env <<END
BLIXARD_HOST=https://10.77.0.1:7440
OPTIONS=--domain sandbox.localhost:7450 --template busybox ${BUILDER:-}
END
systemctl restart blixard-sandbox
curl -so /dev/null --retry 100 --retry-delay 1 --retry-connrefused "$E2B_API_URL/health"
