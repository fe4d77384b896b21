//! The endpoints for kernels.

use super::prelude::*;
use crate::image;

const GROUP: Group = Group { name: "kernels", description: "Kernels of guests." };

endpoints! {
    /// List the kernels
    ListKernels: GET "/v1/kernels", KernelRead,
        NoBody => PageOf<image::KernelView>, [Paged, Consistent];

    /// Upload a kernel bundle
    ImportKernel: POST "/v1/kernels", KernelImport,
        Upload => Json<image::KernelView>, [
            NeedsQuery("name", Text, "The name that it gets."),
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Read a kernel
    GetKernel: GET "/v1/kernels/{name}", KernelRead,
        NoBody => Json<image::KernelView>, [Consistent, Tagged];

    /// Remove a kernel
    DeleteKernel: DELETE "/v1/kernels/{name}", KernelDelete,
        NoBody => Json<image::KernelView>, [Keyed, Conditional, Tagged];
}
