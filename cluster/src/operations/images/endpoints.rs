//! The endpoints for common images and for those of a project. Each pair has one implementation, for which
//! the project of the call is the owner.

use blixard_api::image::{COMMON, ImageView, PruneImages, PullImage, TagImage};
use blixard_api::{Page, endpoint};
use blixard_policy::Action;

use super::content::{self, Content};
use super::{prune, pull, save, tag};
use crate::byte_stream::ByteStream;
use crate::operations::options::{Freshness, ImageNames, Listing, UploadName};
use crate::operations::quotas::check_project;
use crate::operations::{Call, Context, Input, Operation, Replied, conditions};
use crate::state::{ImageRecord, Refusal, Resource};

macro_rules! operations {
    ($(
        $common:ident, $project:ident($cx:ident, $options:tt: $O:ty, $body:tt: $B:ty) -> $R:ty = $run:expr;
    )*) => {$(
        impl Operation for endpoint::$common {
            type Options = $O;

            async fn run($cx: &Call<Self>, $options: $O, $body: $B) -> Replied<$R> {
                $run.await
            }
        }

        impl Operation for endpoint::$project {
            type Options = $O;

            async fn run($cx: &Call<Self>, $options: $O, $body: $B) -> Replied<$R> {
                // An empty project would stand for the common images.
                check_project(&$cx.project)?;
                $run.await
            }
        }
    )*};
}

operations! {
    ListImages, ListProjectImages(cx, listing: Listing, (): ()) -> Page<ImageView> =
        content::list::<ImageRecord>(cx, listing, shown_to(cx));
    GetImage, GetProjectImage(cx, freshness: Freshness, (): ()) -> ImageView = get(cx, freshness);
    ImportImage, ImportProjectImage(cx, name: UploadName, body: ByteStream) -> ImageView =
        content::upload::<ImageRecord>(cx, name.0, body);
    DeleteImage, DeleteProjectImage(cx, (): (), (): ()) -> ImageView = content::delete::<ImageRecord>(cx);
    TagImage, TagProjectImage(cx, (): (), body: Input<TagImage>) -> ImageView = tag(cx, body);
    PruneImages, PruneProjectImages(cx, (): (), body: Input<PruneImages>) -> Page<ImageView> =
        prune(cx, body);
    PullImage, PullProjectImage(cx, (): (), body: Input<PullImage>) -> ByteStream = pull::pull(cx, body);
    SaveImages, SaveProjectImages(cx, names: ImageNames, (): ()) -> ByteStream = save::save(cx, names.0);
}

/// A policy that hides the common images also hides them in projects.
fn shown_to(cx: &Context) -> impl Fn(&ImageRecord) -> bool + Send + use<> {
    let reads_common = cx.project == COMMON || cx.caller.may(Action::ImageRead, COMMON, "");
    move |image: &ImageRecord| reads_common || image.project != COMMON
}

async fn get(cx: &Context, freshness: Freshness) -> Replied<ImageView> {
    cx.api.at_least(freshness).await?;
    let is_shown = shown_to(cx);
    let state = cx.api.consensus.replica().state();
    let found = state.image_called(&cx.project, &cx.name).filter(|image| is_shown(image));
    let image = found.ok_or_else(|| Refusal::NoImage(cx.name.clone()))?;
    Ok(conditions::read_answer(&state, &Resource::Image(image.key()), image.details(&state)))
}
