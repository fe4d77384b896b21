//! Notifiers: add, list, test and remove. `background/notify.rs` tells them about problems.

use blixard_api::endpoint::body::Empty;
use blixard_api::notify::{Message, NotifierView, PutNotifier};
use blixard_api::secret::VALUE_BYTES_MAX;
use blixard_api::{Page, check_name, endpoint};
use http::StatusCode;

use super::options::{Freshness, Listing};
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::notify::{Destination, message};
use crate::state::notify::{Notifier, NotifierRecord, NotifyCommand, NotifyRefusal, SECRETS};
use crate::state::{Resource, State};

fn view(state: &State, record: &NotifierRecord) -> NotifierView {
    let Notifier { name, kind, server, to } = record.notifier.clone();
    let (pending, sent_at_ms) = (state.notice_count(record) as u64, record.sent_at_ms);
    NotifierView { name, kind, server, to, pending, sent_at_ms, failure: record.failure.clone() }
}

fn resource(cx: &Context) -> Resource {
    Resource::Notifier(cx.name.clone())
}

impl Api {
    /// Makes one attempt to send a message to a notifier. The error is the reason.
    pub(crate) async fn notify(&self, name: &str, message: &Message) -> Result<(), String> {
        let secret = self.consensus.replica().state().secret(SECRETS, name).cloned();
        let opened = match secret {
            Some(secret) => self.open_secret(&secret).await.ok(),
            None => None,
        };
        let settings = opened.and_then(|json| serde_json::from_slice::<PutNotifier>(&json).ok());
        let destination = settings.and_then(|settings| Destination::new(&settings).ok());
        let lost = || format!("node {} cannot decrypt its URL; add the notifier again", self.node_name);
        destination.ok_or_else(lost)?.send(message).await
    }
}

impl Operation for endpoint::ListNotifiers {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<NotifierView>> {
        cx.api.at_least(listing.freshness).await?;
        let state = cx.api.consensus.replica().state();
        let later = state.notifiers().filter(|it| Some(&it.notifier.name) > listing.after.as_ref());
        let page =
            items::page(later.map(|it| view(&state, it)), listing.limit, state.revision(), |it| &it.name);
        Ok(Reply::at(page.revision, page))
    }
}

impl Operation for endpoint::GetNotifier {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<NotifierView> {
        cx.api.at_least(freshness).await?;
        let read = |state: &State| -> Replied<NotifierView> {
            Ok(conditions::read_answer(state, &resource(cx), view(state, state.notifier(&cx.name)?)))
        };
        cx.api.find_newest_in(read).await
    }
}

impl Operation for endpoint::PutNotifier {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<PutNotifier>) -> Replied<NotifierView> {
        let (api, name) = (&cx.api, &cx.name);
        check_name(name, false).map_err(|form| Failure::field("name", "bad_format", form))?;
        let settings = body.value()?;
        let Destination { kind, server, .. } =
            Destination::new(&settings).map_err(|(field, why)| Failure::field(field, "bad_format", why))?;
        let json = serde_json::to_vec(&settings).map_err(|error| Failure::internal(error.to_string()))?;
        if json.len() > VALUE_BYTES_MAX {
            return Err(Failure::too_large(format!("a notifier can have {VALUE_BYTES_MAX} bytes")));
        }
        // With an older state this node could use a key that was replaced, or create one needlessly.
        api.catch_up().await?;
        let secret_key = api.key_for_sealing().await?;
        // The fingerprint is in the log, where a plain digest would give away a short password.
        let key = cx.key(&secret_key.digest(&json))?;
        let sealed = secret_key.seal(SECRETS, name, &json);
        let sealed = sealed.ok_or_else(|| Failure::internal("cannot encrypt the URL of the notifier"))?;
        let command =
            NotifyCommand::Put(Notifier { name: name.clone(), kind, server, to: settings.to }, sealed);
        let (revision, _) = api.propose(key, cx.guarded(resource(cx), command.into())?).await?;
        let state = api.consensus.replica().state();
        let view = view(&state, state.notifier(name)?);
        Ok(conditions::change_answer(&state, &resource(cx), StatusCode::OK, revision, view))
    }
}

impl Operation for endpoint::TestNotifier {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let (api, name) = (&cx.api, &cx.name);
        let test = async {
            api.check_now(cx.expected()?, resource(cx)).await?;
            let compose = |state: &State| -> Result<Message, Failure> {
                state.notifier(name)?;
                Ok(message::test(state, name, api.consensus.clock().now_ms()))
            };
            let message = api.find_newest_in(compose).await?;
            api.notify(name, &message).await.map_err(|reason| {
                Failure::conflict(reason).suggest(format!("to correct it: blixard notify add {name} URL"))
            })?;
            Ok(Reply::new(Empty {}))
        };
        api.remembered(cx.key(&[])?, Box::pin(test)).await
    }
}

impl Operation for endpoint::DeleteNotifier {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let command = cx.guarded(resource(cx), NotifyCommand::Delete(cx.name.clone()).into())?;
        let (revision, _) = cx.api.propose(cx.key(&[])?, command).await?;
        Ok(Reply::at(revision, Empty {}))
    }
}

impl From<NotifyRefusal> for Failure {
    fn from(refusal: NotifyRefusal) -> Self {
        let failure = match refusal {
            NotifyRefusal::Unknown(_) => Self::not_found(refusal.to_string()),
            NotifyRefusal::TooMany(_) => Self::no_capacity(refusal.to_string()),
        };
        failure.suggest("blixard notify ls lists the notifiers")
    }
}
