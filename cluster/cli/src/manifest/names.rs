//! Names that follow from those in a file.

/// The name that `docker compose build` gives an image that has none.
pub fn usual_image(app: &str, service: &str) -> String {
    format!("{app}-{service}")
}

/// A name in the form that names of projects, networks and VMs have here.
pub fn plain(name: &str) -> String {
    let letter = |c: char| match c.to_ascii_lowercase() {
        c if c.is_ascii_lowercase() || c.is_ascii_digit() => Some(c),
        '-' | '_' | '.' | ' ' => Some('-'),
        _ => None,
    };
    name.chars().filter_map(letter).collect::<String>().trim_matches('-').to_owned()
}
