//! The endpoints for changes, events, use and the audit log.
//!
//! * `/v1/stats` takes `?project=P` and `?node=NAME`. Rates follow from the counters of two responses. With
//!   `?cpu_only=true` the nodes may return only processor time, which is faster.
//! * Each node keeps the newest 16,384 events (`retention.events`). After it got a copy of the state instead
//!   of the log, an event `gap` shows where some are missing.
//! * A watch can continue at any node, also after a restart. Each node keeps the newest 8,192 changes, and up
//!   to 16 MiB of them on its disk. It has none from before it got a copy of the state instead of the log.

use super::prelude::*;
use crate::{anomaly, audit, event, stats, watch};

const GROUP: Group = Group { name: "history", description: "Changes, events, use, and the audit log." };
const OLDEST_FIRST: Property =
    Status(200, "One on each line, oldest first. With `follow`, an empty line follows 10 idle seconds.");
const AFTER_LINE: Property = Query("after", Number(0), "Begin after the line with this `seq`.");
const BY: Property = Query("by", Text, "Only lines of this caller.");
const ACTION: Property =
    Query("action", Text, "Only lines with this action, or about this kind of resource.");
const NAME: Property = Query("name", Text, "Only lines about the resource with this name.");
const OUTCOME: Property =
    Query("outcome", Word(&["done", "failed", "allowed", "denied"]), "Only lines with this outcome.");

endpoints! {
    /// Follow changes as they happen
    Watch: GET "/v1/watch", VmWatch,
        NoBody => Lines<watch::Event>, [
            Note("It also accepts a WebSocket handshake, and then sends the lines on channel 1."),
            Query("after", Number(0), "Begin after this revision. The default is the present one."),
            Query("kinds", Text, "`all`, or values of `ResourceKind` with commas. The default is `vm`."),
            Status(200, "One event on each line, without end."),
            Fails(&[410]),
        ];

    /// Read what has happened
    ListEvents: GET "/v1/events", EventList,
        NoBody => Lines<event::Event>, [
            Timed,
            Query("after", Number(0), "Begin after this revision."),
            Query("project", Text, "Leave out the VMs of other projects."),
            OLDEST_FIRST,
        ];

    /// Read what VMs and hosts use
    GetStats: GET "/v1/stats", StatsList,
        NoBody => Json<stats::StatsList>, [
            Query("project", Text, "Only the VMs of this project."),
            Query("node", Text, "Only this node and its VMs."),
            Query("cpu_only", Flag, "The nodes may return only processor time, which is faster."),
            Fails(&[404]),
        ];

    /// Read what a VM or a host has used recently
    GetUsageHistory: GET "/v1/stats/history", StatsList,
        NoBody => Json<stats::UsageHistory>, [
            Note("The query needs either `vm` or `node`."),
            Query("project", Text, "The project of the VM. The default is `default`."),
            Query("vm", Text, "The name or id of a VM."),
            Query("node", Text, "The name of a node."),
            Fails(&[404, 409]),
        ];

    /// List the anomalies of hosts and VMs
    ListAnomalies: GET "/v1/anomalies", EventList,
        NoBody => PageOf<anomaly::Anomaly>, [Consistent];

    /// Read the audit log
    ReadClusterAudit: GET "/v1/audit", AuditRead,
        NoBody => Lines<audit::Entry>, [
            Timed, AFTER_LINE, BY, ACTION, NAME, OUTCOME, OLDEST_FIRST, Fails(&[409]),
        ];

    /// Read the audit log of a project
    ReadProjectAudit: GET "/v1/projects/{project}/audit", AuditRead,
        NoBody => Lines<audit::Entry>, [
            Timed, AFTER_LINE, BY, ACTION, NAME, OUTCOME, OLDEST_FIRST, Fails(&[409]),
        ];

    /// Read the newest hash of each node's audit log
    GetAuditChains: GET "/v1/audit/chains", AuditRead,
        NoBody => Json<audit::Chains>, [Fails(&[409])];
}
