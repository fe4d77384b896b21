//! Images can belong to a project.

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, a_project_cannot_use_the_image_of_another),
    case!(1, a_build_for_one_project_is_not_deployed_in_another),
];

fn a_project_cannot_use_the_image_of_another(c: &Cluster) {
    let (name, tester) = ("registry.example/shop/private:1", c.member("test", "user"));
    c.in_project("shop").image(name, "private");
    tester.fails(format!("blixard image save {name} -o saved.tar"), "");
    tester.fails(format!("blixard run -d --pull never {name} serve"), name);
    assert!(!tester.good("blixard image ls").contains("private"));
}

fn a_build_for_one_project_is_not_deployed_in_another(c: &Cluster) {
    c.write("compose.yaml", "{name: shop, services: {web: {build: ., command: serve}}}");
    let prod = c.in_project("prod");
    // `compose build` imports under this name.
    prod.image("shop-web", "released");
    prod.good("blixard compose up -d");
    c.in_project("staging").image("shop-web", "untested");
    prod.good("blixard compose up -d");
    prod.has("shop-web-1", "/version", "released");
}
