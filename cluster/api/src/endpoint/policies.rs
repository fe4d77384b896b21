//! The endpoints for policies.

use super::prelude::*;
use crate::policy;

const GROUP: Group =
    Group { name: "policies", description: "Cedar policies of the cluster and of projects." };

endpoints! {
    /// List the policies
    ListClusterPolicies: GET "/v1/policies", PolicyRead,
        NoBody => PageOf<policy::PolicyView>, [Consistent];

    /// Read a policy
    GetClusterPolicy: GET "/v1/policies/{name}", PolicyRead,
        NoBody => Json<policy::PolicyView>, [Consistent, Tagged];

    /// Create or replace a policy
    PutClusterPolicy: PUT "/v1/policies/{name}", PolicyPut,
        Json<policy::PutPolicy> => Json<policy::PolicyView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Remove a policy
    DeleteClusterPolicy: DELETE "/v1/policies/{name}", PolicyDelete,
        NoBody => Empty, [Keyed, Conditional, Tagged];

    /// Ask whether a token may take an action
    TestClusterPolicies: POST "/v1/policies:test", PolicyTest,
        Json<policy::TestPolicies> => Json<policy::Verdict>, [Repeatable, Fails(&[404])];

    /// List the policies
    ListProjectPolicies: GET "/v1/projects/{project}/policies", PolicyRead,
        NoBody => PageOf<policy::PolicyView>, [Consistent];

    /// Read a policy
    GetProjectPolicy: GET "/v1/projects/{project}/policies/{name}", PolicyRead,
        NoBody => Json<policy::PolicyView>, [Consistent, Tagged];

    /// Create or replace a policy
    PutProjectPolicy: PUT "/v1/projects/{project}/policies/{name}", PolicyPut,
        Json<policy::PutPolicy> => Json<policy::PolicyView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Remove a policy
    DeleteProjectPolicy: DELETE "/v1/projects/{project}/policies/{name}", PolicyDelete,
        NoBody => Empty, [Keyed, Conditional, Tagged];

    /// Ask whether a token may take an action
    TestProjectPolicies: POST "/v1/projects/{project}/policies:test", PolicyTest,
        Json<policy::TestPolicies> => Json<policy::Verdict>, [Repeatable, Fails(&[404])];
}
