//! The endpoints for images.
//!
//! * The tar of an image holds a root file system, a docker archive or an OCI layout. An upload has at most
//!   [`crate::UPLOAD_BYTES_MAX`] bytes.
//! * An image that is named as in a registry is found by each form of that name: `nginx`, `nginx:latest` and
//!   `docker.io/library/nginx` are the same. In a path, write `/` as `%2F`.
//! * `:pull` fails with an ordinary error response before the first line, and afterwards with a last line
//!   [`crate::image::PullEvent::Failed`]. It ends soon after the last client that waits for it has gone.
//! * `:kernel` imports a kernel under the name of the image, whose VMs then start with it.

use super::prelude::*;
use crate::image;

const GROUP: Group =
    Group { name: "images", description: "Root file systems. In a path, write the `/` of a name as `%2F`." };

endpoints! {
    /// List the common images
    ListImages: GET "/v1/images", ImageRead,
        NoBody => PageOf<image::ImageView>, [Paged, Consistent, Tagged];

    /// Upload an image
    ImportImage: POST "/v1/images", ImageImport,
        Upload => Json<image::ImageView>, [
            Note("The body is a tar with a root file system, a docker archive or an OCI layout."),
            NeedsQuery("name", Text, "The name that it gets."),
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Read an image
    GetImage: GET "/v1/images/{name}", ImageRead,
        NoBody => Json<image::ImageView>, [Consistent, Tagged];

    /// Give an image a further name
    TagImage: POST "/v1/images/{name}:tag", ImageTag,
        Json<image::TagImage> => Json<image::ImageView>, [Keyed, Conditional, Tagged];

    /// Import the kernel in an image
    ImportImageKernel: POST "/v1/images/{name}:kernel", KernelImport,
        NoBody => Json<image::KernelView>, [Slow, Keyed, Conditional, Tagged, Created, Fails(&[413, 507])];

    /// Remove an image
    DeleteImage: DELETE "/v1/images/{name}", ImageDelete,
        NoBody => Json<image::ImageView>, [Keyed, Conditional, Tagged];

    /// Download images
    SaveImages: GET "/v1/images:save", ImageSave,
        NoBody => Archive, [
            Slow,
            NeedsQuery("name", Texts(Some(100)), "The names of the images."),
            Status(200, "A docker archive."),
            Fails(&[404, 409, 507]),
        ];

    /// Download an image from a registry
    PullImage: POST "/v1/images:pull", ImagePull,
        Json<image::PullImage> => Lines<image::PullEvent>, [
            Keyed, Repeatable, Conditional,
            Status(200, "One event on each line. The last one is `done` or `failed`."),
            Fails(&[404, 507]),
        ];

    /// Remove unused images, by default those without a name, and list them
    PruneImages: POST "/v1/images:prune", ImagePrune,
        Json<image::PruneImages> => PageOf<image::ImageView>, [Keyed, Conditional];

    /// List the common images, and then those of a project
    ListProjectImages: GET "/v1/projects/{project}/images", ProjectImageRead,
        NoBody => PageOf<image::ImageView>, [Paged, Consistent, Tagged];

    /// Upload an image for a project
    ImportProjectImage: POST "/v1/projects/{project}/images", ProjectImageImport,
        Upload => Json<image::ImageView>, [
            Note("The body is a tar with a root file system, a docker archive or an OCI layout."),
            NeedsQuery("name", Text, "The name that it gets."),
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Read the image that a name means in a project
    GetProjectImage: GET "/v1/projects/{project}/images/{name}", ProjectImageRead,
        NoBody => Json<image::ImageView>, [Consistent, Tagged];

    /// Give an image of a project a further name
    TagProjectImage: POST "/v1/projects/{project}/images/{name}:tag", ProjectImageTag,
        Json<image::TagImage> => Json<image::ImageView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Remove an image of a project
    DeleteProjectImage: DELETE "/v1/projects/{project}/images/{name}", ProjectImageDelete,
        NoBody => Json<image::ImageView>, [Keyed, Conditional, Tagged];

    /// Download images that a project can use
    SaveProjectImages: GET "/v1/projects/{project}/images:save", ProjectImageSave,
        NoBody => Archive, [
            Slow,
            NeedsQuery("name", Texts(Some(100)), "The names of the images."),
            Status(200, "A docker archive."),
            Fails(&[404, 409, 507]),
        ];

    /// Download an image from a registry for a project
    PullProjectImage: POST "/v1/projects/{project}/images:pull", ProjectImagePull,
        Json<image::PullImage> => Lines<image::PullEvent>, [
            Keyed, Repeatable, Conditional,
            Status(200, "One event on each line. The last one is `done` or `failed`."),
            Fails(&[404, 507]),
        ];

    /// Remove unused images of a project, by default those without a name, and list them
    PruneProjectImages: POST "/v1/projects/{project}/images:prune", ProjectImagePrune,
        Json<image::PruneImages> => PageOf<image::ImageView>, [Keyed, Conditional];
}
