//! The value of `--share`.

use blixard_api::share::ShareMount;

/// Parses `NAME[/SUB]:/PATH[:ro]`. The node checks the name and the paths.
pub fn parse_share(text: &str) -> Result<ShareMount, String> {
    let (source, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [source, path] | [source, path, "rw"] => (source, path, false),
        [source, path, "ro"] => (source, path, true),
        _ => return Err("NAME:/PATH, NAME/SUB:/PATH or NAME:/PATH:ro is needed".into()),
    };
    if source.starts_with(['/', '.']) {
        return Err("the name of a share is needed; for a path of this computer, use -v".into());
    }
    let (share, subpath) = source.split_once('/').unwrap_or((source, ""));
    let plain = |path: &str| path.strip_suffix('/').filter(|it| !it.is_empty()).unwrap_or(path).to_owned();
    let (subpath, path) = (plain(subpath), plain(path));
    Ok(ShareMount { share: share.into(), subpath, path, read_only, ..ShareMount::default() })
}
