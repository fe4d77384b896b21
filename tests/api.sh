#!/bin/sh
# Tests the API against its OpenAPI document: a client that is generated from the document takes a VM through
# its life, and schemathesis sends requests that it derives from the document. The shell examples of
# docs/how-to/use-the-api.md run too.
#   api.sh              starts a node with a simulated agent, in a network of their own
#   api.sh --tools      only installs the Python packages
#   api.sh URL IMAGE    runs only the client, against a running node that has this image. An https:// URL
#                       needs BLIXARD_TOKEN, and SSL_CERT_FILE with the output of `blixard cluster ca`
#
# FUZZ_SECONDS limits the time of schemathesis (default 180). NODE and AGENT name programs that are built
# already. The script needs curl, jq, and python3 with its module venv.
set -eu
cd "$(dirname "$0")/.."
root=$PWD tools=$PWD/target/api-tools

if ! cmp -s tests/api/requirements.txt "$tools/requirements.txt"; then
    python3 -m venv --clear "$tools"
    "$tools/bin/pip" install --quiet --requirement tests/api/requirements.txt
    cp tests/api/requirements.txt "$tools"
fi
[ "${1:-}" != --tools ] || exit 0
if [ $# = 0 ]; then
    if [ -z "${NODE:-}" ]; then
        sh tests/build.sh --example agent
        export NODE=target/programs/blixard-node AGENT=target/programs/agent
    fi
    exec sh tests/own-network.sh sh tests/api.sh --inside
fi

work=$(mktemp -d) started=
# shellcheck disable=SC2086 # a list of process ids
trap '[ -z "$started" ] || kill $started 2>/dev/null; wait; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
export PATH="$tools/bin:$PATH" PYTHONPATH="$work:$root/tests/api" PYTHONDONTWRITEBYTECODE=1

openapi-python-client generate --path docs/openapi.json --meta none --config tests/api/generator.yaml \
    --output-path "$work/blixard_client" >"$work/generator.log" 2>&1 || { cat "$work/generator.log"; exit 1; }
# The generator only warns when it leaves something out. It has no type for lines of JSON.
if grep -E '^(Unable|Cannot|Unsupported)|will not be generated' "$work/generator.log" | grep -v x-ndjson; then
    exit 1
fi

if [ "$1" != --inside ]; then
    python tests/api/lifecycle.py "$1" "${2:?api.sh URL IMAGE}"
    exit
fi

# Both sockets are open at once, so that the ports differ.
ports=$(python -c 'import socket
print(*(server.getsockname()[1] for server in [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]))')
port=${ports% *} tls_port=${ports#* }
url=http://127.0.0.1:$port
# The agent ends with its input, so it gets one that stays open.
mkfifo "$work/input"
"$AGENT" "$work/agent.sock" <>"$work/input" &
started=$!
"$NODE" --name one --state "$work/state" --agent "$work/agent.sock" --socket "$work/node.sock" \
    --listen "127.0.0.1:$port" --address "127.0.0.1:$tls_port" --log-level warn,request=error &
started="$started $!"
python - "$url" <<'END'
import sys, time, urllib.request
for _ in range(300):
    try:
        urllib.request.urlopen(sys.argv[1] + "/v1/health")
        break
    except OSError:
        time.sleep(0.1)
else:
    sys.exit("the node is not ready after 30 s")
END

python tests/api/content.py "$url"
python tests/api/lifecycle.py "$url" img
cd "$work"

# curl succeeds with any HTTP status, and a pipeline hides its exit code. So each request notes its status,
# which is 000 without a response. The node has the image already, so the pull asks no registry.
cat >examples.sh <<'END'
curl() { command curl --noproxy '*' --write-out '%{stderr}status %{http_code}\n' "$@" 2>>requests.log; }
END
# shellcheck disable=SC2016 # backticks of Markdown
sed -n '/^```sh$/,/^```$/{/^```/!p;}' "$root/docs/how-to/use-the-api.md" >>examples.sh
: >requests.log
# The simulated agent has no logs (404). The page itself shows a wrong field, an old version and a removed VM.
expected='404 422 412 404'
if ! SOCKET=$work/node.sock IMAGE=img sh -eux examples.sh >examples.log 2>&1 ||
    [ "$(sed -n '/^status 2/d; s/^status //p' requests.log | xargs)" != "$expected" ]; then
    cat examples.log requests.log >&2
    echo "docs/how-to/use-the-api.md failed; the only statuses other than 2xx must be: $expected" >&2
    exit 1
fi
echo "the examples of docs/how-to/use-the-api.md work"

schemathesis --config-file "$root/tests/api/schemathesis.toml" run "$root/docs/openapi.json" --url "$url" \
    ${FUZZ_SEED:+--seed "$FUZZ_SEED"} --max-time "${FUZZ_SECONDS:-180}" --phases coverage,fuzzing,stateful --max-examples 20 \
    --request-timeout 30 --continue-on-failure --suppress-health-check all --warnings off \
    --checks not_a_server_error,status_code_conformance,content_type_conformance \
    --checks response_schema_conformance,response_headers_conformance
