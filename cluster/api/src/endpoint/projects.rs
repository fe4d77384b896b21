//! The endpoints for quotas, default sizes, outbound rules and applications.

use super::prelude::*;
use crate::{application, outbound, project, rollout, sizes, watch};

const GROUP: Group = Group { name: "projects", description: "Quotas, and what was applied to a project." };

endpoints! {
    /// List the projects whose VMs the caller may list
    ListProjects: GET "/v1/projects", QuotaList,
        NoBody => PageOf<project::ProjectView>, [Consistent];

    /// List the projects that have VMs, images or limits
    ListQuotas: GET "/v1/quotas", QuotaList,
        NoBody => PageOf<project::QuotaView>, [Consistent];

    /// Read the limits and the use of a project
    GetQuota: GET "/v1/projects/{project}/quota", QuotaRead,
        NoBody => Json<project::QuotaView>, [Consistent, Tagged];

    /// Set the limits of a project
    PutQuota: PUT "/v1/projects/{project}/quota", QuotaSet,
        Json<project::Quota> => Json<project::QuotaView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Set the limit of the images of a project
    PutImageQuota: PUT "/v1/projects/{project}/quota/images", QuotaSet,
        Json<project::ImageQuota> => Json<project::QuotaView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Read the default sizes of a project
    GetDefaults: GET "/v1/projects/{project}/defaults", QuotaRead,
        NoBody => Json<sizes::Defaults>, [Consistent, Tagged];

    /// Set the default sizes of a project
    PutDefaults: PUT "/v1/projects/{project}/defaults", QuotaSet,
        Json<sizes::Sizes> => Json<sizes::Defaults>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Read the outbound rules of a project
    GetOutbound: GET "/v1/projects/{project}/outbound", QuotaRead,
        NoBody => Json<outbound::ProjectOutbound>, [Consistent, Tagged];

    /// Set the outbound rules of a project
    PutOutbound: PUT "/v1/projects/{project}/outbound", OutboundSet,
        Json<outbound::ProjectOutbound> => Json<outbound::ProjectOutbound>, [
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Read the default sizes of the cluster
    GetClusterDefaults: GET "/v1/cluster/defaults", ClusterRead,
        NoBody => Json<sizes::Defaults>, [Consistent, Tagged];

    /// Set the default sizes of the cluster
    PutClusterDefaults: PUT "/v1/cluster/defaults", ClusterSetDefaults,
        Json<sizes::Sizes> => Json<sizes::Defaults>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// List the applications of a project
    ListApplications: GET "/v1/projects/{project}/applications", VmList,
        NoBody => PageOf<watch::ApplicationChange>, [Consistent];

    /// Read the kept revisions of an application
    GetApplication: GET "/v1/projects/{project}/applications/{name}", ApplicationRead,
        NoBody => Json<application::Application>, [Consistent, Tagged];

    /// Keep a revision of an application
    PutApplication: PUT "/v1/projects/{project}/applications/{name}", ApplicationUpdate,
        Json<application::KeepRevision> => Empty, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Remove the revisions of an application
    DeleteApplication: DELETE "/v1/projects/{project}/applications/{name}", ApplicationDelete,
        NoBody => Empty, [Keyed, Conditional, Tagged];

    /// Change, roll back, scale or remove an application
    StartRollout: POST "/v1/projects/{project}/applications/{name}:rollout", ApplicationUpdate,
        Json<rollout::StartRollout> => Json<rollout::RolloutView>, [
            Note("The leader carries out each step as a request of this caller."),
            Keyed, Conditional, Tagged, Status(202, "The cluster has accepted the rollout."), Fails(&[507]),
        ];

    /// Read the newest rollout of an application
    GetRollout: GET "/v1/projects/{project}/applications/{name}:rollout", ApplicationRead,
        NoBody => Json<rollout::RolloutView>, [
            Query("after", Number(0), "Wait until the rollout has a higher `version` than this."),
            Query("from", Number(0), "Leave out this number of steps at the beginning of `finished`."),
            Consistent, Tagged,
        ];

    /// Tell a rollout that its client has copied files, is still there, or has seen its end
    AcknowledgeRollout: POST "/v1/projects/{project}/applications/{name}:acknowledge", ApplicationUpdate,
        Json<rollout::AcknowledgeRollout> => Empty, [Keyed, Repeatable, Conditional];
}
