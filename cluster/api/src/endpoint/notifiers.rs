//! The endpoints for notifiers.

use super::prelude::*;
use crate::notify;

const GROUP: Group =
    Group { name: "notifiers", description: "The webhooks and mail addresses that are told about problems." };

endpoints! {
    /// List the notifiers
    ListNotifiers: GET "/v1/notifiers", NotifierList,
        NoBody => PageOf<notify::NotifierView>, [Paged, Consistent];

    /// Read a notifier
    GetNotifier: GET "/v1/notifiers/{name}", NotifierList,
        NoBody => Json<notify::NotifierView>, [Consistent, Tagged];

    /// Add or replace a notifier
    PutNotifier: PUT "/v1/notifiers/{name}", NotifierPut,
        Json<notify::PutNotifier> => Json<notify::NotifierView>, [
            Keyed, Repeatable, Conditional, Tagged, Fails(&[409, 507]),
        ];

    /// Send a test message
    TestNotifier: POST "/v1/notifiers/{name}:test", NotifierTest,
        NoBody => Empty, [
            Note("The node that gets the request sends it. If that fails, the response is 409."),
            Keyed, Conditional, Fails(&[409]),
        ];

    /// Remove a notifier
    DeleteNotifier: DELETE "/v1/notifiers/{name}", NotifierDelete,
        NoBody => Empty, [Keyed, Conditional];
}
