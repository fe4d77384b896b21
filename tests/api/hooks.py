"""Lets schemathesis reach existing resources, and keeps its requests from waiting.

A node correctly responds with 503 in maintenance, and with 507 if it has no room. These hooks keep the node in
service and the requests within its room, so that every status of 500 or more is a failure.
"""

import json
import urllib.request

import schemathesis

# The largest sizes that the API accepts. Larger ones are sent unchanged, and must get 422.
SIZES_MAX = {"memory_mib": 1 << 20, "disk_mib": 1 << 24, "size_mib": 1 << 24, "shm_bytes": (1 << 64) - 1}
SIZE_THAT_FITS = 1024


def shrink(value):
    if isinstance(value, dict):
        for key, inner in value.items():
            if isinstance(inner, int) and SIZE_THAT_FITS < inner <= SIZES_MAX.get(key, 0):
                value[key] = SIZE_THAT_FITS
            shrink(inner)


def demands_another_host(body):
    try:
        placement = body["spec"]["placement"]
        return any(map(placement.get, ["accelerators", "anti_affinity", "constraints", "arch"]))
    except (AttributeError, KeyError, TypeError):
        return False


@schemathesis.hook
def before_call(context, case, kwargs):
    query = case.query if isinstance(case.query, dict) else {}
    if str(query.get("follow")).lower() == "true":
        query["follow"] = "false"
    if "wait" in query or "min_revision" in query:
        query["timeout_ms"] = 10
    shrink(case.body)
    # A dry run validates the request in the same way, and explains why no host fits.
    if case.operation.label == "POST /v1/projects/{project}/vms" and demands_another_host(case.body):
        case.query = {**query, "dry_run": "true"}


@schemathesis.hook
def after_call(context, case, response):
    if case.method == "GET" or response.status_code >= 300:
        return

    def send(method, path, body=None):
        request = urllib.request.Request(case.operation.base_url + path, body, method=method)
        request.add_header("Content-Type", "application/json")
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).close()

    if case.path.endswith(("/quota", "/quota/images", "/defaults", "/outbound")):
        send("PUT", case.formatted_path, b"{}")
    elif case.path.startswith("/v1/nodes/"):
        send("PUT", "/v1/nodes/one/policy", b"{}")
        send("POST", "/v1/nodes/one:uncordon")


@schemathesis.deserializer("application/x-ndjson")
def newest_line(context, response):
    """The schema of such a response is that of one line, and schemathesis checks one value."""
    lines = response.content.splitlines()
    if not lines:
        raise NotImplementedError("there is no line to check")
    return json.loads(lines[-1])
