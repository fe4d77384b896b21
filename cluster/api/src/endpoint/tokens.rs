//! The endpoints for tokens.

use super::prelude::*;
use crate::cluster;

const GROUP: Group = Group { name: "tokens", description: "Tokens for the API and for new nodes." };
const SHOWN_ONCE: Property =
    Note("Only this response has the secret. So a repetition with the same key gets 409.");

endpoints! {
    /// List the API tokens
    ListTokens: GET "/v1/tokens", TokenList,
        NoBody => PageOf<cluster::TokenView>, [];

    /// Create or replace an API token
    CreateToken: POST "/v1/tokens", TokenCreate,
        Json<cluster::CreateToken> => Json<cluster::TokenView>, [
            SHOWN_ONCE, Keyed, NotRepeated, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Describe an API token
    GetToken: GET "/v1/tokens/{name}", TokenList,
        NoBody => Json<cluster::TokenView>, [Consistent, Tagged];

    /// Make an API token valid again that a restore has suspended
    ResumeToken: POST "/v1/tokens/{name}:resume", TokenCreate,
        IgnoredBody => Json<cluster::TokenView>, [Keyed, Conditional, Tagged];

    /// Revoke an API token
    DeleteToken: DELETE "/v1/tokens/{name}", TokenDelete,
        NoBody => Empty, [Keyed, NotRepeated, Conditional, Tagged];

    /// List the join tokens
    ListJoinTokens: GET "/v1/join-tokens", JoinTokenList,
        NoBody => PageOf<cluster::TokenView>, [Tagged];

    /// Create a token that admits one node
    CreateJoinToken: POST "/v1/join-tokens", JoinTokenCreate,
        Json<cluster::CreateToken> => Json<cluster::TokenView>, [
            SHOWN_ONCE, Keyed, NotRepeated, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Revoke a join token
    DeleteJoinToken: DELETE "/v1/join-tokens/{name}", JoinTokenDelete,
        NoBody => Empty, [Keyed, NotRepeated, Conditional, Tagged];
}
