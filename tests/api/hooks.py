"""Lets schemathesis reach existing resources, and keeps its requests from waiting."""

import json

import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    query = case.query if isinstance(case.query, dict) else {}
    if str(query.get("follow")).lower() == "true":
        query["follow"] = "false"
    if "wait" in query or "min_revision" in query:
        query["timeout_ms"] = 10


@schemathesis.deserializer("application/x-ndjson")
def newest_line(context, response):
    """The schema of such a response is that of one line, and schemathesis checks one value."""
    lines = response.content.splitlines()
    if not lines:
        raise NotImplementedError("there is no line to check")
    return json.loads(lines[-1])
